"""Choose the file that a new version is written into. No I/O; `receiving.py` acts."""

from enum import Enum, auto


class Destination(Enum):
    """Where the chunks of a download end up."""

    REFLINK = auto()  # a clone of the replica
    SPARE = auto()  # the version before the replica, or an interrupted download (`spares.py`)
    REPLICA = auto()  # an update in place (`in_place.py`)
    NEW_FILE = auto()


def choose_destinations(
    *, is_folder: bool, is_small: bool, is_slow_to_copy: bool, replaces_database: bool, may_have_spare: bool
) -> list[Destination]:
    """Return the destinations to try, in order. All but the last may be missing, unsupported or in use."""
    if is_folder:
        return [Destination.NEW_FILE]  # It shares unchanged files by hard links.
    if is_small:
        return [Destination.SPARE, Destination.NEW_FILE]  # Only an interrupted download is worth reusing.
    if replaces_database and (is_slow_to_copy or not may_have_spare):
        # The replica comes late, because readers wait during its update.
        return [Destination.REFLINK, Destination.SPARE, Destination.REPLICA, Destination.NEW_FILE]
    return [Destination.REFLINK, Destination.SPARE, Destination.NEW_FILE]
