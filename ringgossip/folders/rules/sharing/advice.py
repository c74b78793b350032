"""The command that a problem about a shared file gives as its remedy."""

from ringgossip._base.text import quoted
from ringgossip.config import ShareFolder


def publish_command(share: ShareFolder, name: str) -> str:
    """Return the command that sends a file of a shared folder as it is."""
    path = str(share.folder.absolute() / name)
    return quoted("ringgossip", "publish", share.kind, path, "--name", share.name_of(name))
