"""What `rollback --save` undoes besides the files of its save, so that a model is as it was then.

A save has only the files that changed. If a bad run also writes another `config.json`, the last good weights
need the earlier one. If each step has its own name, readers load the highest, so the later steps must end.
Other models stay as they are:

| a file that a later save wrote or deleted | is undone if |
|---|---|
| of the save's series, as `step-6/` is for `step-5/` | always |
| in its folder, or beside its steps | it was saved with a file that is undone, and has no other series |
| in a subfolder like `policy/` | also if it was saved without any weights, or is a shard |
"""

from collections.abc import Iterable
from posixpath import commonpath, dirname
from typing import Final, NamedTuple

from ringgossip._base.text import names_text
from ringgossip.content.counted import has_weights
from ringgossip.content.order import is_mirrored
from ringgossip.content.record import Record, VersionAttributes
from ringgossip.content.saves import SavedFile, is_committed, pack_successors, partners_of
from ringgossip.content.series import numbering_of, series_of
from ringgossip.content.shards import index_of
from ringgossip.content.sidecars import is_bundle
from ringgossip.errors import TimedOut
from ringgossip.kinds import KINDS
from ringgossip.protocol.catalog.rollback import is_rollback, rolled_back_series
from ringgossip.protocol.catalog.version_choice import ANY_AUTHOR, Slot
from ringgossip.protocol.peer.machines import Machines
from ringgossip.protocol.peer.verbs import versions
from ringgossip.protocol.requests.answers import KeptVersion
from ringgossip.protocol.requests.tasks import Pause, Task

_POLL: Final = 0.1  # seconds until a name that is busy is tried again


class Undoing(NamedTuple):
    """What to do about the later saves."""

    restored: list[Record]  # the versions from the time of the save
    ending: list[Record]  # the current versions of the names that did not exist then
    warnings: list[str]


def plan(m: Machines, target: Record, save: list[Record], deadline: float) -> Task[Undoing]:
    """Return how to undo the saves after `save`, of which the user has named `target`."""
    undoing = Undoing([], [], [])
    later = _later_files(m, target, save) if KINDS[target.kind].has_checkpoints else []
    if not later:
        return undoing
    saved_at = _time_of(save)
    history = yield from versions.ended_versions(
        m, Slot(target.kind, ANY_AUTHOR, versions.ANY_NAME), deadline
    )
    ended: dict[str, list[KeptVersion]] = {}
    for version in history:
        ended.setdefault(version.key.name, []).append(version)
    lost = []
    for record in later:
        if (
            not record.withdrawn
            and record.sequence == 1
            and len(m.catalog.named(record.kind, record.name)) == 1
        ):
            undoing.ending.append(record)
            continue
        slot = Slot(record.kind, ANY_AUTHOR, record.name)
        announced = yield from versions.find(m, slot, deadline, across_tombstones=True)
        known = versions.merge_listings(record.kind, announced, ended.get(record.name, []))
        then = next((version for version in known if version.published_at <= saved_at), None)
        found = None
        if then is not None and not 0 < then.ended_at <= saved_at:
            found = yield from versions.resolve(
                m, slot._replace(origin=then.key.origin), then.sequence, deadline
            )
        if found is not None:
            undoing.restored.append(found)
        elif record.withdrawn:
            continue
        elif any(_is_first(version, record) and version.published_at > saved_at for version in known):
            undoing.ending.append(record)
        else:
            lost.append(record.name)
    if lost:
        undoing.warnings.append(f"{names_text(lost)}: left as it is: its version of that time is gone")
    return undoing


def end(m: Machines, records: list[Record], save: list[Record], deadline: float) -> Task[list[str]]:
    """End these versions into the history, in favour of the restored `save`; return notes for the user."""
    ending = [record for record in records if _may_end(m, record)]
    staying = [record for record in records if not _may_end(m, record)]
    # Two trainers may each have saved `step-6`. Ending only one would uncover the other.
    namesakes = (other for record in ending for other in m.catalog.named(record.kind, record.name))
    pending = [record for record in namesakes if _may_end(m, record)]
    while pending := [record for record in pending if _is_listed(m, record)]:
        if m.tasks.now >= deadline:
            raise TimedOut(f"{pending[0].name} has not ended yet: repeat the rollback")
        out = []
        for record in pending:
            out += m.retention_rules.expire(record, _tombstone_attrs(record, save), m.tasks.now)
        yield Pause(out, min(deadline, m.tasks.now + _POLL))
    notes = []
    if ending:
        notes.append(f"{_names(ending)}: saved later, and now in the history; see `ringgossip versions`")
    if staying:
        notes.append(
            f"{_names(staying)}: saved later, but stays; run this on {staying[0].origin}. "
            "If it is pinned, offloaded or has no history, `ringgossip withdraw` it there"
        )
    return notes


def _later_files(m: Machines, target: Record, save: list[Record]) -> list[Record]:
    """Return the current versions and tombstones to undo, by the table above."""
    series = {_steps_of(file.name) for file in save} - {""}
    numbering = numbering_of(target.name)
    homes = [numbering.checkpoint] if numbering.step else [file.name for file in save]
    folder = commonpath([dirname(name.removesuffix("/")) for name in homes])
    owns_folder = bool(folder) and not numbering.step

    undone: dict[str, Record] = {}
    beside: dict[str, Record] = {}
    for record in _changed_since(m, target, save):
        steps = _steps_of(record.name)
        if steps in series:
            # Earlier steps that a rotation has deleted since are no part of this checkpoint.
            is_own_step = numbering_of(record.name).step == numbering.step
            if _is_of_a_mirror(record) if is_own_step else not record.withdrawn:
                undone[record.name] = record
        elif (
            owns_folder and record.name.startswith(f"{folder}/") and not numbering_of(record.name).is_labelled
        ) or (not steps and dirname(record.name.removesuffix("/")) == folder):
            beside[record.name] = record

    replaced = filter(None, (m.catalog.latest(file.kind, file.name) for file in save))
    together = _saved_with([*replaced, *undone.values()], beside.values())
    if owns_folder:
        others = [record for record in beside.values() if record.name not in together]
        models = (record for record in others if has_weights(record) and index_of(record.name) is None)
        of_other_models = _saved_with(models, others)
        together |= {record.name for record in filter(_is_of_a_mirror, others)} - of_other_models
    return [*undone.values(), *(record for record in beside.values() if record.name in together)]


def _changed_since(m: Machines, target: Record, save: list[Record]) -> Iterable[Record]:
    """Yield the current versions and the tombstones that came after a save, and are no part of it."""
    saved_at = _time_of(save)
    roots = {file.name: file.root for file in save}
    for record in list(m.catalog.with_archived(save[0].kind)):
        if record.attrs.published_at <= saved_at or record.name in roots or is_bundle(record):
            continue
        current = m.catalog.latest(record.kind, record.name)
        is_deleted = current is None and record.withdrawn and m.catalog.has_ended_with_history(record)
        partners = partners_of(record)
        named = [name for name, root in partners.items() if roots.get(name, b"").startswith(root)]
        if is_rollback(record) and not is_deleted:
            is_of_the_save = target.name in named  # The same command has run before.
        else:
            # A file that took long to write, and a deletion, are signed after the rest of their save.
            is_of_the_save = bool(named) and (is_deleted or not is_committed(record))
        if (record == current or is_deleted) and not is_of_the_save:
            yield record


def _saved_with(files: Iterable[Record], candidates: Iterable[Record]) -> set[str]:
    """Return the names of `files`, and of the candidates that a chain of partners connects with them."""
    files = list(files)
    neighbours: dict[str, list[str]] = {}
    for record in (*files, *candidates):
        for partner in partners_of(record):
            neighbours.setdefault(partner, []).append(record.name)
            neighbours.setdefault(record.name, []).append(partner)
    names = {record.name for record in files}
    unvisited = sorted(names)
    while unvisited:
        found = [name for name in neighbours.pop(unvisited.pop(), ()) if name not in names]
        names.update(found)
        unvisited += found
    return names


def _steps_of(name: str) -> str:
    """Return `step-*/` for all files in the steps of that series; empty for a name without a step."""
    numbering = numbering_of(name)
    return series_of(numbering.checkpoint) if numbering.step else ""


def _is_of_a_mirror(record: Record) -> bool:
    """Return whether a version's time shows its save. A share publishes the files of a save one by one."""
    return bool(record.series or record.attrs.partners or is_committed(record) or is_rollback(record))


def _is_first(version: KeptVersion, current: Record) -> bool:
    """Return whether a version is its name's first, or the first since that last ended."""
    return version.sequence == 1 or (version.key, version.sequence) == (current.key, current.attrs.since + 1)


def _may_end(m: Machines, record: Record) -> bool:
    """Return whether this node may end a version, and holders would keep it."""
    attrs = record.attrs
    if attrs.pinned or attrs.offloaded or attrs.is_exempt or m.flags.is_pinned(record.key):
        return False
    if not (attrs.undoable or attrs.history_from) or not m.authorship.may_publish(record.kind, record.name):
        return False
    if record.origin == m.name:
        return True
    # We end another trainer's version by a tombstone under the same name, which replaces our own version.
    own = m.catalog.get(record.key._replace(origin=m.name))
    return is_mirrored(record) and (own is None or not _is_listed(m, own) or _may_end(m, own))


def _is_listed(m: Machines, record: Record) -> bool:
    return m.catalog.get(record.key) == record and not m.catalog.unlisted(record)


def _tombstone_attrs(record: Record, save: list[Record]) -> VersionAttributes:
    series = rolled_back_series(record.kind, record.name)
    partners = pack_successors(record.name, map(SavedFile.of, save))
    return VersionAttributes(expired=True, series=series, parts=record.attrs.parts, partners=partners)


def _time_of(save: list[Record]) -> int:
    return max(record.attrs.published_at for record in save)


def _names(records: list[Record]) -> str:
    return names_text(sorted(record.name for record in records))
