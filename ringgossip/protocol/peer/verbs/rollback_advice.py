"""Why `rollback` has not found a version, and what to type instead.

Users copy names and numbers from `artifacts`, which shows a name with its kind and author, a checkpoint
as one folder or as single files, and for a deleted name the number of its tombstone.
"""

from collections.abc import Sequence

from ringgossip._base.text import command_for, rollback_command
from ringgossip.content.record import Record
from ringgossip.content.sidecars import is_bundle
from ringgossip.protocol.catalog.version_choice import ANY_AUTHOR, Slot
from ringgossip.protocol.peer.machines import Machines
from ringgossip.protocol.peer.verbs import versions
from ringgossip.protocol.requests.tasks import Task


def why_not_found(m: Machines, slot: Slot, sequence: int, deadline: float) -> Task[str]:
    """Return the cause, with a command that works if there is one."""
    cause = versions.why_unavailable(m, slot, sequence)
    newest_records = m.choice.records(slot)  # one for each author
    if not newest_records:
        return _advice_on_name(m, slot, sequence) or cause
    if not any(m.catalog.has_history(record) for record in newest_records):
        return f"{cause}, which ends its history; if you still have the file, publish it again"
    return (yield from _why_not_in_history(m, slot, sequence, newest_records, deadline))


def _why_not_in_history(
    m: Machines, slot: Slot, sequence: int, newest_records: Sequence[Record], deadline: float
) -> Task[str]:
    """Return why a name's history lacks this version, with the command for the last one before it."""
    announced = m.choice.obtainable(slot, across_tombstones=True)
    ended = yield from versions.ended_versions(m, slot, deadline)
    cause = versions.why_unavailable(m, slot, sequence, ended)
    if any(record.withdrawn and record.sequence == sequence for record in newest_records):
        cause = "that number marks the name's deletion, and has no content"
    is_unpublished = all(record.sequence < sequence for record in newest_records)
    if is_unpublished:
        return cause
    for version in versions.merge_listings(slot.kind, announced, ended):  # the latest first
        if version.sequence < sequence:
            command = rollback_command(*version.key, version.sequence)
            return f"{cause}; for the last one before it, run `{command}`"
    return cause


def _advice_on_name(m: Machines, slot: Slot, sequence: int) -> str:
    """Return under which name the cluster has what the user means; empty if it has nothing of the sort."""
    kind = slot.kind
    name = slot.name

    # The user typed `models/trainer/best.pth` for `best.pth`.
    origin, _, bare_name = name.removeprefix(f"{kind}/").partition("/")
    if bare_name and m.choice.records(Slot(kind, origin, bare_name)):
        command = rollback_command(kind, origin, bare_name, sequence)
        return f"give the name without its kind and author: `{command}`"

    # The user named the wrong author.
    if m.choice.records(slot._replace(origin=ANY_AUTHOR)):
        command = command_for("versions", kind, name)
        return f"{slot.origin} has not published it; `{command}` names its authors"

    # The user named a file in a folder that was published as a whole.
    for folder in _enclosing_folders(name):
        if m.choice.records(slot._replace(name=folder)):
            command = rollback_command(kind, slot.origin, folder, sequence)
            return f"only the whole folder {folder} has versions: `{command}`"

    # The user named a folder whose files were published singly.
    prefix = name.removesuffix("/") + "/"
    files = [
        record
        for record in m.catalog.listed(kind)
        if record.name.startswith(prefix) and not is_bundle(record)
    ]
    if files:
        largest = max(files, key=lambda record: record.size).name
        return (
            f"each file of that folder has its own versions: choose one from "
            f"`{command_for('versions', kind, largest)}`, and roll that file back with --save"
        )

    # The user named the wrong kind.
    kinds = [other for other in m.rules.kinds if other in m.catalog.kinds and m.catalog.named(other, name)]
    if kinds:
        return f"it is of the kind {kinds[0]}"
    return ""


def _enclosing_folders(name: str) -> list[str]:
    """Return `a/` and `a/b/` for `a/b/c`."""
    return [name[: index + 1] for index, character in enumerate(name) if character == "/"]
