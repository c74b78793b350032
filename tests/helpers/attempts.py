"""The `Attempts` of a shared folder without a peer: no file is published or delivered at first."""

from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

from ringgossip.config import ShareFolder
from ringgossip.events import Event
from ringgossip.folders.rules.sharing.records import ShareRecords
from ringgossip.folders.rules.sharing.settling import Settling
from ringgossip.folders.sharing.attempts import Attempts
from ringgossip.folders.sharing.scanner import Scanner


def attempts_of(
    share: ShareFolder,
    publish: Any,
    emit: Callable[[Event], None] = lambda _: None,
    min_interval: float = 0.0,
) -> Attempts:
    """Return attempts that hand their files to `publish`, and raise any unexpected error."""

    def contain(_what: str, error: Exception) -> None:
        raise error

    scanner = Scanner(share)
    return Attempts(
        share=share,
        scanner=scanner,
        settling=Settling(share, scanner),
        entries=(),
        publish_usual=publish,
        publish_tiny=publish,
        workers=None,
        emit=emit,
        min_interval=min_interval,
        records=Mock(ShareRecords, undated=set()),
        contain=contain,
        deliveries=(),
        sidecars=None,
    )
