"""Find the peer of this machine by its data folder."""

from pathlib import Path
from typing import TYPE_CHECKING

from ringgossip.errors import UsageError

if TYPE_CHECKING:
    from ringgossip.client import Client


def data_folder(data: Path | None) -> Path:
    """Return the folder that a command means: `data`, or the default one if a peer has been there.

    Raises `UsageError` if it is not said which.
    """
    if data is None:
        from ringgossip.config.places import local_data

        data = local_data()
    if data is None:
        raise UsageError("which peer? give its data folder with --data DIR, or set RINGGOSSIP_DATA")
    return data


def local_client(data: Path | None) -> "Client":
    """Return a client of the peer on that `data_folder`; raises `PeerGone` if none runs."""
    from ringgossip.client import connect

    return connect(data_folder(data))
