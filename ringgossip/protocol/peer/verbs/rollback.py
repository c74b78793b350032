"""`rollback`: publish an older version's content, with its sidecars, shards or save, as the next version."""

from itertools import chain

from ringgossip._base.text import command_for, names_text
from ringgossip.content.pointers import target_of
from ringgossip.content.record import Record
from ringgossip.content.saves import SavedFile, members_of, pack_save, writing_order
from ringgossip.content.shards import save_of, shard_names, shards_of
from ringgossip.content.sidecars import CHECKSUMS, belongs_to, bundle_key, has_listed_sidecars, is_bundle
from ringgossip.errors import OperationFailed, TimedOut, UsageError
from ringgossip.kinds import KINDS
from ringgossip.protocol.bucket.contents import BUCKET
from ringgossip.protocol.catalog.choice import Slot
from ringgossip.protocol.catalog.rollback import is_rollback
from ringgossip.protocol.core import Published, PublishRefused
from ringgossip.protocol.peer import on_records
from ringgossip.protocol.peer.machines import Machines
from ringgossip.protocol.peer.verbs import later_saves, rollback_advice, versions
from ringgossip.protocol.peer.verbs.wait import first_exchange, slot_of
from ringgossip.protocol.requests.answers import ArrivalRequest, RollbackRequest, RolledBack
from ringgossip.protocol.requests.tasks import Pause, Task


def roll_back(m: Machines, ticket: int, request: RollbackRequest) -> Task[RolledBack]:
    """Publish the rollback. `arrival` then waits for its content."""
    slot, sequence, deadline = slot_of(request), request.to, m.tasks.now + request.timeout
    kind, name = slot.kind, slot.name
    if not KINDS[kind].has_games:
        yield from first_exchange(m, slot, deadline)
    if KINDS[kind].has_games or (KINDS[kind].live and m.choice.listed(slot)):
        source = "the live database" if KINDS[kind].has_games else "the file that has this name now"
        origin = ["--origin", slot.origin] if slot.origin else []
        raise UsageError(
            f"{kind} cannot be rolled back, because the next snapshot of {source} would undo "
            f"it: get the file with `{command_for('wait', kind, name, '--version', sequence, *origin)}`"
        )
    targets = []
    for file in _ended_files_in(m, slot) or [slot]:  # Find all before any is published.
        targets.append((yield from _target(m, file, sequence, deadline)))
    saves = {}
    for target in targets if request.save else ():
        saves[target] = yield from _save_of(m, target, deadline)
    restored = list(dict.fromkeys(chain(*saves.values())))
    later = later_saves.later_files(m, restored) if restored else []
    replaced = m.catalog.latest(kind, name)
    results = []
    for target in sorted(targets, key=lambda record: record.size):
        results.append(
            (yield from _roll_back_to(m, ticket, target, saves.get(target, []), deadline, request))
        )
    warnings = tuple(warning for result in results for warning in result.warnings)
    warnings += tuple((yield from later_saves.warnings_of(m, restored, later, deadline)))
    if replaced is not None and replaced.root != results[-1].record.root:
        warnings += _same_content_warnings(m, replaced)
    return results[-1]._replace(warnings=warnings)  # The largest file stands for a folder.


def _same_content_warnings(m: Machines, replaced: Record) -> tuple[str, ...]:
    """Return a warning if other names were overwritten with the content that a rollback has replaced.

    The symlink `best.pth` leads to `model.pth`, but has versions of its own, so its readers keep the bad
    model. A name that never had other content, such as `step-200.pth`, has nothing to go back to.
    """
    names = sorted(
        other.name
        for other in m.catalog.with_root(replaced.kind, replaced.root)
        if other == m.catalog.latest(other.kind, other.name) and other.sequence > other.life.since + 1
    )
    if not names:
        return ()
    return (
        f"readers still get the replaced content as {names_text(names)}: roll back each name that they load",
    )


def _ended_files_in(m: Machines, slot: Slot) -> list[Slot]:
    """Return the names that a mirror has ended below a folder whose files it published singly."""
    if m.choice.records(slot):
        return []
    folder = slot.name.removesuffix("/") + "/"
    records = m.catalog.with_archived(slot.kind, slot.origin or None)
    ended = (
        record
        for record in records
        if record.name.startswith(folder) and m.catalog.has_ended_with_history(record)
    )
    return list(dict.fromkeys(slot._replace(name=record.name) for record in ended if not is_bundle(record)))


def _target(m: Machines, slot: Slot, sequence: int, deadline: float) -> Task[Record]:
    target = yield from versions.resolve(m, slot, sequence, deadline)
    if target is None or not _is_available(m, target):
        why = yield from rollback_advice.why_not_found(m, slot, sequence, deadline)
        # Of growing files, only those that a mirror has ended can be rolled back at all.
        is_misuse = KINDS[slot.kind].live and not any(map(m.catalog.has_history, m.choice.records(slot)))
        error = UsageError if is_misuse else OperationFailed
        raise error(f"cannot roll {slot.kind} {slot.name} back to version {sequence}: {why}")
    return target


def _roll_back_to(
    m: Machines, ticket: int, target: Record, save: list[Record], deadline: float, request: RollbackRequest
) -> Task[RolledBack]:
    kind = target.kind
    name = target.name
    sequence = target.sequence
    others = yield from _changed_shards(m, target, deadline)
    changed = (record for record in save if record != target and not _counts(m, record))
    others = list(dict.fromkeys([*others, *changed]))
    if _counts(m, target) and not others:
        return RolledBack(m.catalog.latest(kind, name) or target, unchanged=True)
    named = target_of(target)
    listed = [] if named is None else m.choice.listed(Slot(named.kind, "", named.name))
    if named is not None and not any(record.root.hex().startswith(named.root) for record in listed):
        state, remedy = "has expired or is withdrawn", "roll that back or `pin` it on its author"
        if listed:
            state, remedy = "has other content now", "roll that back"
        raise OperationFailed(
            f"cannot roll {kind} {name} back to version {sequence}: it points to {named.name}, which "
            f"{state}, so no node would deliver it; first {remedy}, or publish a copy under that name, "
            "such as one from the bucket (`ringgossip help bucket`)"
        )
    reader = m.rules.reader(m.me)
    if reader is not None and not reader.may_read(*target.key):
        raise OperationFailed(
            f"cannot roll {kind} {name} back to version {sequence}: {m.name} may not read it, so no node "
            "would complete the rollback; run it on a node that may"
        )
    for record in (target, *others):
        yield from _fetch_if_only_in_bucket(m, record, deadline)
    # Readers place the files of a save in the order of their times, so `latest` has to be signed last again.
    files = sorted((target, *others), key=writing_order)
    partners = pack_save([SavedFile.of(record) for record in files])
    warnings: tuple[str, ...] = ()
    answers = {}
    for file in files:
        warnings += yield from _roll_back_sidecars(m, ticket, file, deadline)
        replaced = m.catalog.latest(kind, file.name) or file
        answers[file] = yield from _publish(
            m, ticket, file, replaced, deadline, partners[file.name], overrides_file=request.overrides_file
        )
    answer = answers[target]
    return RolledBack(answer.record, answer.unchanged, warnings)


def arrival(m: Machines, request: ArrivalRequest) -> Task[tuple[str, ...]]:
    """Wait until a rollback is complete here, or anywhere if this node refuses it; return warnings."""
    record, deadline = request.record, m.tasks.now + request.timeout
    while m.catalog.get(record.key) == record:
        if versions.is_shown(m, record) or record in m.versions.held(record.key):
            break
        if m.placement.current(record) != record:
            raise OperationFailed(
                f"{record.kind} {record.name} was not rolled back: the last copy of the older version was "
                f"lost before version {record.sequence} was made from it; see `ringgossip versions`"
            )
        if m.fetching.refusal(m.me, record) and m.replica_map.holders(record):
            break
        if m.tasks.now >= deadline:
            why = m.explainer.why_not_here(record, m.tasks.now)
            return (f"it is published, but not on this node yet: {why.rstrip('.')}",)
        yield Pause([], deadline)
    return ()


def _is_same(version: Record, other: Record) -> bool:
    return version.root == other.root and save_of(version) == save_of(other)


def _changed_shards(m: Machines, index: Record, deadline: float) -> Task[list[Record]]:
    """Return the versions of the shards that an index names, except those that count already."""
    save = save_of(index)
    if save is None:
        _require_shards_rolled_back(m, index)
        return []
    found = {}
    for name in shard_names(index.name, save.shards):
        found[name] = yield from versions.find_near(m, Slot(index.kind, "", name), index, deadline)
    shards = shards_of(index, found.__getitem__)
    if not shards:
        raise OperationFailed(
            f"cannot roll back to {index.key.text}@{index.sequence}: no living member holds one of its "
            "shards; see `ringgossip versions`"
        )
    return [shard for shard in shards if not _counts(m, shard)]


def _save_of(m: Machines, target: Record, deadline: float) -> Task[list[Record]]:
    """Return all versions of the save that `target` is part of."""
    known: dict[str, list[Record]] = {}
    while True:  # Each file names only a few others, so the members are queried as they turn up.
        save = members_of(target, lambda name: known.get(name, ()))
        unknown = [name for name in save.missing if name not in known]
        if not unknown:
            break
        for name in unknown:
            slot = Slot(target.kind, target.origin, name)
            known[name] = yield from versions.find_near(m, slot, target, deadline)
    if save.missing:
        raise OperationFailed(
            f"cannot roll back to the save of {target.key.text}@{target.sequence}: no living member holds "
            f"its {min(save.missing)}; see `ringgossip versions`, or roll back single files without --save"
        )
    return list(save.files.values())


def _require_shards_rolled_back(m: Machines, index: Record) -> None:
    """Refuse an index that names no save, like those of 0.5.0, if the user would get the current weights."""
    current = m.catalog.latest(index.kind, index.name)
    save = None if current is None else save_of(current)
    if save is None:
        return
    names = shard_names(index.name, save.shards)
    shards = filter(None, (m.catalog.latest(index.kind, name) for name in names))
    if not any(map(is_rollback, shards)):
        raise OperationFailed(
            f"cannot roll back to {index.key.text}@{index.sequence}: that version does not say which shards "
            f"belong to it; roll back each shard first, beginning with {names[0]}"
        )


def _counts(m: Machines, record: Record) -> bool:
    """Return whether the version that counts has this content, and can be obtained."""
    counting = m.catalog.latest(record.kind, record.name)
    return counting is not None and _is_same(counting, record) and _is_available(m, counting)


def _is_available(m: Machines, record: Record) -> bool:
    return any(version == record for version, _ in m.older_versions.available(record.key, across_ends=True))


def _publish(
    m: Machines,
    ticket: int,
    target: Record,
    current: Record,
    deadline: float,
    partners: bytes = b"",
    *,
    overrides_file: bool = True,
) -> Task[Published]:
    # The negative ticket routes the answer to this task.
    out = on_records.roll_back(
        m, -ticket, target, current, m.tasks.now, partners, overrides_file=overrides_file
    )
    answer: Published | PublishRefused | None = yield Pause(out, deadline, awaits_result=True)
    if answer is None:
        raise TimedOut(f"{target.kind} {target.name} is not rolled back yet: its record is not on disk")
    if isinstance(answer, PublishRefused):
        raise OperationFailed(f"{target.kind} {target.name} was not rolled back: {answer.reason}")
    return answer


def _fetch_if_only_in_bucket(m: Machines, record: Record, deadline: float) -> Task[None]:
    """Download a version that no member holds: a rollback takes its content from a member's copy."""
    what = f"cannot roll back to {record.key.text}@{record.sequence}"
    while (record, [BUCKET]) in m.older_versions.available(record.key):
        refusal, out = versions.fetch(m, record)
        is_over = bool(refusal) or m.tasks.now >= deadline
        yield Pause(out, m.tasks.now if is_over else min(deadline, m.tasks.now + versions.RENEW))
        if is_over:
            why = refusal or "it was not downloaded in time; try again"
            raise OperationFailed(f"{what}, which only the bucket has: {why}")
    if not _is_available(m, record):
        raise OperationFailed(f"{what}: no copy is intact")


def _roll_back_sidecars(m: Machines, ticket: int, target: Record, deadline: float) -> Task[tuple[str, ...]]:
    """Republish the sidecars of a version, if any are left; return warnings."""
    slot = Slot(*bundle_key(target.key))
    current = m.catalog.latest(slot.kind, slot.name)
    if current is None and not any(map(m.catalog.hides_older, m.catalog.named(slot.kind, slot.name))):
        return ()
    found = yield from versions.find_near(m, slot, target, deadline)
    bundle = next((record for record in found if belongs_to(record, target)), None)
    if bundle is None:
        return (f"version {target.sequence} has no sidecars, or no living member holds them",)
    try:
        yield from _fetch_if_only_in_bucket(m, bundle, deadline)
        for suffix in CHECKSUMS if has_listed_sidecars(bundle) else ():
            checksum = slot._replace(name=target.name + suffix)
            yield from _roll_back_checksum(m, ticket, checksum, bundle, deadline)
        yield from _publish(m, ticket, bundle, current or bundle, deadline)
    except TimedOut:
        raise
    except OperationFailed as error:
        return (f"it has no sidecars: {error}",)
    return ()


def _roll_back_checksum(m: Machines, ticket: int, slot: Slot, bundle: Record, deadline: float) -> Task[None]:
    """Republish a bundled checksum file under its own name, which is all that peers up to 0.5.0 deliver."""
    current = m.catalog.latest(slot.kind, slot.name)
    if current is None:
        return
    found = yield from versions.find_near(m, slot, bundle, deadline)
    # A bundle has the time of its newest sidecar.
    earlier = (record for record in found if record.life.modified_ns <= bundle.life.modified_ns)
    checksum = max(earlier, key=lambda record: record.life.modified_ns, default=None)
    if checksum is not None and not _counts(m, checksum):
        yield from _fetch_if_only_in_bucket(m, checksum, deadline)
        yield from _publish(m, ticket, checksum, current, deadline)
