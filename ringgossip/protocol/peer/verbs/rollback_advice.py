"""Why `rollback` has not found a version, and what to type instead.

Users copy names and numbers from `artifacts`, which shows a name with its kind and author, a checkpoint
as one folder or as single files, and for a deleted name the number of its end.
"""

from ringgossip._base.text import command_for, rollback_command
from ringgossip.content.sidecars import is_bundle
from ringgossip.kinds import KINDS
from ringgossip.protocol.catalog.choice import Slot
from ringgossip.protocol.peer.machines import Machines
from ringgossip.protocol.peer.verbs import versions
from ringgossip.protocol.requests.tasks import Task


def why_not_found(m: Machines, slot: Slot, sequence: int, deadline: float) -> Task[str]:
    """Return the cause, with a command that works if there is one."""
    cause = versions.why_unavailable(m, slot, sequence)
    newest = m.choice.records(slot)
    if not newest:
        return _other_name(m, slot, sequence) or cause
    if not any(map(m.catalog.has_history, newest)):
        return f"{cause}, which ends its history; if you still have the file, publish it again"
    announced = m.choice.obtainable(slot, across_ends=True)
    ended = yield from versions.ended_versions(m, slot, deadline)
    known = versions.merged(slot.kind, announced, ended)
    cause = versions.why_unavailable(m, slot, sequence, ended)
    if any(record.withdrawn and record.sequence == sequence for record in newest):
        cause = "that number is the end of the name, and has no content"
    before = next((version for version in known if version.sequence < sequence), None)
    if before is None or all(record.sequence < sequence for record in newest):
        return cause
    return f"{cause}; for the last one before it, run `{rollback_command(*before.key, before.sequence)}`"


def _other_name(m: Machines, slot: Slot, sequence: int) -> str:
    """Return under which name the cluster has what the user means; empty if it has nothing of the sort."""
    kind, name = slot.kind, slot.name
    origin, _, rest = name.removeprefix(f"{kind}/").partition("/")
    if rest and m.choice.records(Slot(kind, origin, rest)):
        return (
            f"give the name without its kind and author: `{rollback_command(kind, origin, rest, sequence)}`"
        )
    if m.choice.records(slot._replace(origin="")):
        command = command_for("versions", kind, name)
        return f"{slot.origin} has not published it; `{command}` names its authors"
    for folder in (name[: at + 1] for at, character in enumerate(name) if character == "/"):
        if m.choice.records(slot._replace(name=folder)):
            command = rollback_command(kind, slot.origin, folder, sequence)
            return f"only the whole folder {folder} has versions: `{command}`"
    below = name.removesuffix("/") + "/"
    files = [
        record for record in m.catalog.listed(kind) if record.name.startswith(below) and not is_bundle(record)
    ]
    if files:
        largest = max(files, key=lambda record: record.size).name
        return (
            f"each file of that folder has its own versions: choose one from "
            f"`{command_for('versions', kind, largest)}`, and roll that file back with --save"
        )
    kinds = [other for other in KINDS if other in m.catalog.kinds and m.catalog.named(other, name)]
    return f"it is of the kind {kinds[0]}" if kinds else ""
