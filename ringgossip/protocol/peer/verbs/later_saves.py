"""What `rollback --save` leaves in place, and the commands that undo it.

A save has only the files that changed. If a bad run also writes another `config.json`, going back to the last
good weights leaves that beside them. But a later file may as well be an independent model, and nothing shows
which it is. So the rollback names such files, and the user decides.
"""

from collections.abc import Iterable
from posixpath import commonpath, dirname
from typing import Final

from ringgossip._base.text import quoted, rollback_command
from ringgossip.content.order import is_mirrored
from ringgossip.content.record import Record
from ringgossip.content.saves import is_committed, members_of
from ringgossip.content.sidecars import is_bundle
from ringgossip.protocol.catalog.rollback import ROLLBACK_OF, is_rollback
from ringgossip.protocol.catalog.version_choice import ANY_AUTHOR, Slot
from ringgossip.protocol.peer.machines import Machines
from ringgossip.protocol.peer.verbs import versions
from ringgossip.protocol.requests.answers import KeptVersion
from ringgossip.protocol.requests.tasks import Task

_MAX_NAMED: Final = 50  # files that get a warning of their own


def later_files(m: Machines, save: list[Record]) -> list[Record]:
    """Return the current versions that came after a save and are no part of it. Call it before the rollback.

    First come those that were saved with the versions to be replaced, then the others in the save's folder.
    """
    kind = save[0].kind
    saved_at = _time_of(save)
    restored_names = dict.fromkeys(record.name for record in save)
    later_names = {record.name for record in m.catalog.listed(kind) if record.attrs.published_at > saved_at}
    later_names.difference_update(restored_names)

    in_replaced_saves = later_names & _names_in_current_saves(m, kind, restored_names)
    folder = _common_folder(restored_names)
    in_same_folder = [name for name in later_names - in_replaced_saves if name.startswith(folder)]

    files = []
    for name in sorted(in_replaced_saves) + sorted(in_same_folder):
        current = m.catalog.latest(kind, name)
        if current is None or is_bundle(current):
            continue
        if current.attrs.published_at > saved_at:
            files.append(current)
    return files


def _names_in_current_saves(m: Machines, kind: str, names: Iterable[str]) -> set[str]:
    """Return the names of all files of the saves to which the current versions of `names` belong."""
    saved_names: set[str] = set()
    for name in names:
        if name in saved_names:
            continue
        current = m.catalog.latest(kind, name)
        if current is not None:
            save = members_of(current, lambda partner: m.catalog.named(kind, partner))
            saved_names.update(save.files)
    return saved_names


def _common_folder(names: Iterable[str]) -> str:
    """Return the deepest folder that has all these names, with a final slash; empty for the top level."""
    folder = commonpath([dirname(name.removesuffix("/")) for name in names])
    return f"{folder}/" if folder else ""


def warnings_of(m: Machines, save: list[Record], later: list[Record], deadline: float) -> Task[list[str]]:
    """Return a line for each of the `later_files` that the user has not undone yet."""
    if not later:
        return []
    kind = save[0].kind
    saved_at = _time_of(save)
    deadline = min(deadline, m.tasks.now + versions.QUERY_TIMEOUT)
    whole_kind = Slot(kind, ANY_AUTHOR, versions.ANY_NAME)
    history = yield from versions.ended_versions(m, whole_kind, deadline)
    lines = []
    for record in later[:_MAX_NAMED]:
        slot = Slot(kind, ANY_AUTHOR, record.name)
        announced = yield from versions.find(m, slot, deadline, across_tombstones=True)
        ended = [version for version in history if version.key.name == record.name]
        warning = _warning(record, versions.merge_listings(kind, announced, ended), saved_at)
        if warning:
            lines.append(warning)
    omitted = len(later) - _MAX_NAMED
    if omitted > 0:
        lines.append(
            f"{omitted:,} more files stay as later saves left them: see `ringgossip artifacts {quoted(kind)}`"
        )
    return lines


def _time_of(save: list[Record]) -> int:
    return max(record.attrs.published_at for record in save)


def _warning(record: Record, known: list[KeptVersion], saved_at: int) -> str:
    """Return how to get a name back to its state at `saved_at`; empty if it has that."""
    at_save = _last_published_by(known, saved_at)
    if at_save is not None and not _had_ended_by(at_save, saved_at):
        if record.metadata.get(ROLLBACK_OF) == f"{at_save.key.origin}@{at_save.sequence}":
            return ""  # The user has already rolled it back.
        command = rollback_command(*at_save.key, at_save.sequence)
        return f"{record.name} stays as a later save changed it; to undo that, run `{command}`"
    first_version_came_later = at_save is None and any(version.sequence == 1 for version in known)
    if record.sequence == 1 or first_version_came_later:
        return f"{record.name} stays, which a later save added; to undo that, {_how_to_remove(record)}"
    return (
        f"{record.name} stays as a later save wrote it, and no version from the time of this save was found; "
        f"if it was added since, {_how_to_remove(record)}"
    )


def _last_published_by(latest_first: list[KeptVersion], moment: int) -> KeptVersion | None:
    for version in latest_first:
        if version.published_at <= moment:
            return version
    return None


def _had_ended_by(version: KeptVersion, moment: int) -> bool:
    is_end_known = version.ended_at > 0
    return is_end_known and version.ended_at <= moment


def _how_to_remove(record: Record) -> str:
    """Return the instruction that ends a name, which depends on how it was published."""
    is_from_mirror = is_committed(record) or is_mirrored(record) or bool(record.attrs.partners)
    if is_rollback(record) or not is_from_mirror:
        command = f"ringgossip withdraw {quoted(record.key.text)}"
        return f"run `{command}` on {record.origin}, which ends its history, and delete the readers' copies"
    delete = f"delete it from the mirror DIR on {record.origin}"
    if is_committed(record):
        return f"{delete}, and run `ringgossip commit DIR` there"
    # After a trainer was lost, the folder of its successor may lack good checkpoints too.
    return (
        f"{delete}, and run `ringgossip expire DIR` there, "
        "which deletes all that DIR lacks for good (see --dry-run first)"
    )
