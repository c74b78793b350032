"""What `rollback --save` leaves in place, and the commands that undo it.

A save has only the files that changed. If a bad run also writes another `config.json`, going back to the last
good weights leaves that beside them. But a later file may as well be an independent model, and nothing shows
which it is. So the rollback names such files, and the user decides.
"""

from posixpath import commonpath, dirname
from typing import Final

from ringgossip._base.text import quoted, rollback_command
from ringgossip.content.order import is_mirrored
from ringgossip.content.record import Record
from ringgossip.content.saves import is_committed, members_of
from ringgossip.content.sidecars import is_bundle
from ringgossip.protocol.catalog.choice import Slot
from ringgossip.protocol.catalog.rollback import ROLLBACK_OF, is_rollback
from ringgossip.protocol.peer.machines import Machines
from ringgossip.protocol.peer.verbs import versions
from ringgossip.protocol.requests.answers import KeptVersion
from ringgossip.protocol.requests.tasks import Task

_MAX_NAMED: Final = 50


def later_files(m: Machines, save: list[Record]) -> list[Record]:
    """Return the current versions that came after a save and are no part of it. Call it before the rollback.

    First come those that were saved with the versions to be replaced, then the others in the save's folder.
    """
    kind, saved_at = save[0].kind, _time_of(save)
    restored = dict.fromkeys(record.name for record in save)
    related: dict[str, Record] = {}
    for name in restored:
        if name not in related and (current := m.catalog.latest(kind, name)) is not None:
            related |= members_of(current, lambda partner: m.catalog.named(kind, partner)).files
    folder = commonpath([dirname(name.removesuffix("/")) for name in restored])
    prefix = f"{folder}/" if folder else ""
    later = {record.name for record in m.catalog.listed(kind) if record.life.published_at > saved_at}
    names = [name for name in later.difference(restored) if name in related or name.startswith(prefix)]
    names.sort(key=lambda name: (name not in related, name))
    counting = filter(None, (m.catalog.latest(kind, name) for name in names))
    return [record for record in counting if record.life.published_at > saved_at and not is_bundle(record)]


def warnings_of(m: Machines, save: list[Record], later: list[Record], deadline: float) -> Task[list[str]]:
    """Return a line for each of the `later_files` that the user has not undone yet."""
    if not later:
        return []
    kind, saved_at = save[0].kind, _time_of(save)
    deadline = min(deadline, m.tasks.now + versions.QUERY_TIMEOUT)
    history = yield from versions.ended_versions(m, Slot(kind, "", ""), deadline)
    lines = []
    for record in later[:_MAX_NAMED]:
        announced = yield from versions.find(m, Slot(kind, "", record.name), deadline, across_ends=True)
        ended = [version for version in history if version.key.name == record.name]
        lines.append(_warning(record, versions.merged(kind, announced, ended), saved_at))
    if more := len(later[_MAX_NAMED:]):
        lines.append(
            f"{more:,} more files stay as later saves left them: see `ringgossip artifacts {quoted(kind)}`"
        )
    return list(filter(None, lines))


def _time_of(save: list[Record]) -> int:
    return max(record.life.published_at for record in save)


def _warning(record: Record, known: list[KeptVersion], saved_at: int) -> str:
    """Return how to get a name back to its state at `saved_at`; empty if it has that."""
    then = next((version for version in known if version.published_at <= saved_at), None)
    if then is not None and not 0 < then.ended_at <= saved_at:
        if record.metadata.get(ROLLBACK_OF) == f"{then.key.origin}@{then.sequence}":
            return ""
        command = rollback_command(*then.key, then.sequence)
        return f"{record.name} stays as a later save changed it; to undo that, run `{command}`"
    first_came_later = record.sequence == 1 or (then is None and any(kept.sequence == 1 for kept in known))
    if first_came_later:
        return f"{record.name} stays, which a later save added; to undo that, {_how_to_remove(record)}"
    return (
        f"{record.name} stays as a later save wrote it, and no version from the time of this save was found; "
        f"if it was added since, {_how_to_remove(record)}"
    )


def _how_to_remove(record: Record) -> str:
    if is_rollback(record) or not (is_committed(record) or is_mirrored(record) or record.life.partners):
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
