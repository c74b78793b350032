"""End the old name of a file that was renamed within its shared folder."""

from typing import Final

import trio

from ringgossip._base.log import log
from ringgossip.content.record import ArtifactKey
from ringgossip.errors import OperationFailed, StoreError, TimedOut
from ringgossip.folders.publishing.publisher import Publisher

WITHDRAW_TIMEOUT: Final = 60.0


async def withdraw_renamed(publisher: Publisher, key: ArtifactKey, new: str) -> None:
    """Withdraw the old name of a renamed file, and log the outcome."""
    try:
        await publisher.withdraw(key, trio.current_time() + WITHDRAW_TIMEOUT, renamed=True)
    except (OperationFailed, StoreError, TimedOut) as error:
        log.warning("%s was renamed to %s, but is still listed: %s", key.text, new, error)
    else:
        log.info("%s is withdrawn: it was renamed to %s", key.text, new)
