"""`rollback`: publish an older version's content, with its sidecars, shards or save, as the next version.

The user names one version, the target. Other files may have to go back with it: the shards that an index
names, its symlinks and copies, whichever trainer made them, and with `--save` the rest of its save and what
`later_saves.py` adds. Each file's bundle is published just before that file.
"""

from itertools import chain

from ringgossip._base.text import command_for, names_text
from ringgossip.content.counted import has_weights
from ringgossip.content.order import folders_above
from ringgossip.content.pointers import target_of
from ringgossip.content.record import GROWING, Record
from ringgossip.content.saves import SavedFile, members_of, pack_save, writing_order
from ringgossip.content.series import numbering_of, series_of
from ringgossip.content.shards import index_of, save_of, shard_names, shards_of
from ringgossip.content.sidecars import CHECKSUMS, belongs_to, bundle_key, has_listed_sidecars, is_bundle
from ringgossip.errors import OperationFailed, TimedOut, UsageError
from ringgossip.kind_names import is_named_kind
from ringgossip.kinds import KINDS
from ringgossip.protocol.catalog.rollback import is_rollback, source_of, source_sequence
from ringgossip.protocol.catalog.version_choice import ANY_AUTHOR, Slot
from ringgossip.protocol.core import Published, PublishRefused
from ringgossip.protocol.peer import on_own_records
from ringgossip.protocol.peer.machines import Machines
from ringgossip.protocol.peer.task_tickets import publication_ticket_of
from ringgossip.protocol.peer.verbs import later_saves, rollback_advice, versions
from ringgossip.protocol.peer.verbs.wait import slot_of, wait_for_catalog
from ringgossip.protocol.replicas.holdings.bucket_holder import BUCKET
from ringgossip.protocol.requests.answers import ArrivalRequest, RollbackRequest, RolledBack
from ringgossip.protocol.requests.tasks import Pause, Task


def roll_back(m: Machines, ticket: int, request: RollbackRequest) -> Task[RolledBack]:
    """Publish the rollback. The driver then runs `wait_for_content`."""
    slot = slot_of(request)
    deadline = m.tasks.now + request.timeout
    if not KINDS[slot.kind].has_games:  # Games are refused whatever the catalog has.
        yield from wait_for_catalog(m, slot, deadline)
    _refuse_growing_file(m, slot, request.to)

    # Find all versions before any is published.
    targets = yield from _find_targets(m, slot, request.to, deadline)
    saves: dict[Record, list[Record]] = {}
    if request.save:
        for target in targets:
            saves[target] = yield from _find_save(m, target, deadline)

    named = max(targets, key=lambda record: record.size)  # The largest file stands for a folder.
    whole_save = list(dict.fromkeys(chain.from_iterable(saves.values())))
    later = later_saves.Undoing([], [], [])
    if request.save:
        later = yield from later_saves.plan(m, named, whole_save, deadline)
        saves[named] += later.restored
    files = list(dict.fromkeys([*targets, *whole_save, *later.restored]))
    rejected = _rejected_models(m, named, files, later.ending)

    restored: dict[str, Record] = {}
    warnings = later.warnings
    # Readers get a save in one batch. Single files go the smallest first, so that the weights come last.
    by_size = sorted(targets, key=lambda record: record.size)
    for target in dict.fromkeys([named, *by_size]) if request.save else by_size:
        if target.name in restored:
            continue  # It has gone back with the save of another file of its folder.
        result = yield from _roll_back_to(m, ticket, target, saves.get(target, []), deadline, request)
        if target == named:
            answer = result
        restored |= {record.name: record for record in result.restored}
        warnings += result.warnings
    warnings += yield from later_saves.end(m, later.ending, whole_save, deadline)
    aliases, left = yield from _roll_back_aliases(m, ticket, rejected, deadline, request)
    if left:
        warnings.append(
            f"readers still get the replaced content as {names_text(left)}: "
            "roll back each name that they load"
        )
    folder = slot.name.removesuffix("/") + "/" if len(targets) > 1 else ""
    return answer._replace(
        warnings=tuple(warnings),
        restored=(*restored.values(), *aliases),
        checkpoint=folder or checkpoint_to_resume(named.name, [file.name for file in files]),
    )


def checkpoint_to_resume(name: str, restored: list[str]) -> str:
    """Return what a trainer loads after a rollback of `name` with these files: it, or a folder above it.

    It is the folder of a shard index and its shards, and of a file that went back together with others in its
    step or its subfolder. The top folder is the empty string.
    """
    parent = "".join(folders_above(name)[-1:])
    step = numbering_of(name).checkpoint
    folder = step if step.endswith("/") else parent
    if folder and any(other != name and other.startswith(folder) for other in restored):
        return folder
    return parent if index_of(name) in (name, *restored) else name


def _refuse_growing_file(m: Machines, slot: Slot, sequence: int) -> None:
    """Raise `UsageError` for games, and for any other growing file that is still listed."""
    if KINDS[slot.kind].has_games:
        source = "the live database"
    elif KINDS[slot.kind].live and not all(_may_be_replaced(m, record) for record in m.choice.listed(slot)):
        source = "the file that has this name now"
    else:
        return
    origin_option = ["--origin", slot.origin] if slot.origin else []
    command = command_for("wait", slot.kind, slot.name, "--version", sequence, *origin_option)
    raise UsageError(
        f"{slot.kind} cannot be rolled back, because the next snapshot of {source} would undo "
        f"it: get the file with `{command}`"
    )


def _may_be_replaced(m: Machines, listed: Record) -> bool:
    """Return whether a rollback would last. Another author's file would keep its path while that is alive."""
    return is_named_kind(listed.kind) and listed.origin == m.name and GROWING not in listed.metadata


def _rejected_models(
    m: Machines, named: Record, files: list[Record], ending: list[Record]
) -> dict[Record, Record]:
    """Return the current models that a rollback to `files` replaces or ends, each with its replacement."""
    by_series = {series_of(file.name): file for file in files}
    pairs = [(m.catalog.latest(file.kind, file.name), file) for file in files]
    pairs += [(later, by_series.get(series_of(later.name), named)) for later in ending]
    good_roots = {file.root for file in files}
    return {
        bad: good
        for bad, good in pairs
        if bad is not None and bad.root not in good_roots and (has_weights(bad) or bad.name == named.name)
    }


def _roll_back_aliases(
    m: Machines, ticket: int, rejected: dict[Record, Record], deadline: float, request: RollbackRequest
) -> Task[tuple[list[Record], list[str]]]:
    """Roll back the other names of the `rejected` models; return their new versions, and the names left.

    The symlink `best.pth` leads to `model.pth`, but has versions of its own, by any trainer, so its readers
    would keep the bad model. A name that never had the good one is left: we cannot tell which version it
    should get. So is a shard, which would not fit its index.
    """
    restored: list[Record] = []
    left = []
    for bad, good in rejected.items():
        for alias in _aliases_of(m, bad):
            slot = Slot(alias.kind, ANY_AUTHOR, alias.name)
            candidates = yield from versions.find_near(m, slot, good, deadline)
            earlier = next((record for record in candidates if record.root == good.root), None)
            if earlier is None or not has_weights(alias) or index_of(alias.name) is not None:
                left.append(alias.name)
                continue
            try:
                result = yield from _roll_back_to(m, ticket, earlier, [], deadline, request)
            except OperationFailed:
                left.append(alias.name)
            else:
                restored += result.restored
    return restored, list(dict.fromkeys(left))


def _aliases_of(m: Machines, rejected: Record) -> list[Record]:
    """Return the current versions of other names with this content, except copies like `model-5.pth`."""
    found = []
    for other in m.catalog.with_root(rejected.kind, rejected.root):
        is_current = other == m.catalog.latest(other.kind, other.name) and other.name != rejected.name
        may_be_link = has_weights(other) and not numbering_of(other.name).step
        if is_current and (other.is_overwritten or may_be_link):
            found.append(other)
    return sorted(found, key=lambda record: record.name)


def _ended_files_in(m: Machines, slot: Slot) -> list[Slot]:
    """Return the names that a mirror has ended below a folder whose files it published singly."""
    if m.choice.records(slot):
        return []
    folder = slot.name.removesuffix("/") + "/"
    files = []
    for record in m.catalog.with_archived(slot.kind, slot.origin or None):
        if not record.name.startswith(folder):
            continue
        if m.catalog.has_ended_with_history(record) and not is_bundle(record):
            files.append(slot._replace(name=record.name))
    return list(dict.fromkeys(files))


def _find_targets(m: Machines, slot: Slot, sequence: int, deadline: float) -> Task[list[Record]]:
    """Return the version to go back to or, if the name is a deleted folder, that of each of its files."""
    files = _ended_files_in(m, slot)
    if not files:
        files = [slot]
    targets = []
    for file in files:
        target = yield from _find_target(m, file, sequence, deadline)
        targets.append(target)
    return targets


def _find_target(m: Machines, slot: Slot, sequence: int, deadline: float) -> Task[Record]:
    """Return the version with this number; raise an error with advice if it is not available."""
    target = yield from versions.resolve(m, slot, sequence, deadline)
    if target is not None and _is_available(m, target):
        return target
    current = m.catalog.latest(slot.kind, slot.name)
    if current is not None and _is_rollback_to(current, slot, sequence) and _is_available(m, current):
        return current  # The command is repeated: the copies of that version have become those of this one.
    why = yield from rollback_advice.why_not_found(m, slot, sequence, deadline)
    message = f"cannot roll {slot.kind} {slot.name} back to version {sequence}: {why}"
    # Of growing files, only those that a mirror has ended can be rolled back at all.
    if KINDS[slot.kind].live and not any(m.catalog.has_history(newest) for newest in m.choice.records(slot)):
        raise UsageError(message)
    raise OperationFailed(message)


def _is_rollback_to(record: Record, slot: Slot, sequence: int) -> bool:
    source = source_of(record)
    is_same_author = source is not None and slot.origin in (ANY_AUTHOR, source.origin)
    return is_same_author and source_sequence(record) == sequence


def _roll_back_to(
    m: Machines, ticket: int, target: Record, save: list[Record], deadline: float, request: RollbackRequest
) -> Task[RolledBack]:
    """Republish `target`, with those of its shards and of the files in `save` that have changed since."""
    changed_shards = yield from _find_changed_shards(m, target, deadline)
    changed_in_save = [record for record in save if record != target and not _is_current_content(m, record)]
    others = list(dict.fromkeys(changed_shards + changed_in_save))
    if _is_current_content(m, target) and not others:
        current = m.catalog.latest(target.kind, target.name) or target
        return RolledBack(current, unchanged=True)
    _refuse_dangling_pointer(m, target)
    _require_read_permission(m, target)
    for record in (target, *others):
        yield from _fetch_if_only_in_bucket(m, record, deadline)

    # Readers place the files of a save in the order of their times, so `latest` has to be signed last again.
    files = sorted((target, *others), key=writing_order)
    partners = pack_save([SavedFile.of(record) for record in files])
    saved_at = m.tasks.now  # All files of a save have one time.
    warnings: tuple[str, ...] = ()
    answers = {}
    for file in files:
        warnings += yield from _roll_back_sidecars(m, ticket, file, deadline)
        replaced = m.catalog.latest(target.kind, file.name) or file
        answers[file] = yield from _publish(
            m,
            ticket,
            file,
            replaced,
            deadline,
            partners[file.name],
            overrides_file=request.overrides_file,
            saved_at=saved_at,
        )
    answer = answers[target]
    restored = tuple(published.record for published in answers.values() if not published.unchanged)
    return RolledBack(answer.record, answer.unchanged, warnings, restored)


def _refuse_dangling_pointer(m: Machines, target: Record) -> None:
    """Raise `OperationFailed` if the version is a pointer to content that is no longer listed."""
    pointee = target_of(target)
    if pointee is None:
        return
    listed = m.choice.listed(Slot(pointee.kind, ANY_AUTHOR, pointee.name))
    if any(record.root.hex().startswith(pointee.root) for record in listed):
        return
    if listed:
        state = "has other content now"
        remedy = "roll that back"
    else:
        state = "has expired or is withdrawn"
        remedy = "roll that back or `pin` it on its author"
    raise OperationFailed(
        f"cannot roll {target.kind} {target.name} back to version {target.sequence}: "
        f"it points to {pointee.name}, which {state}, so no node would deliver it; first {remedy}, "
        "or publish a copy under that name, such as one from the bucket "
        "(`ringgossip help back-up-to-a-bucket`)"
    )


def _require_read_permission(m: Machines, target: Record) -> None:
    reader = m.rules.reader(m.me)
    if reader is not None and not reader.may_read(*target.key):
        raise OperationFailed(
            f"cannot roll {target.kind} {target.name} back to version {target.sequence}: "
            f"{m.name} may not read it, so no node would complete the rollback; run it on a node that may"
        )


def wait_for_content(m: Machines, request: ArrivalRequest) -> Task[tuple[str, ...]]:
    """Wait until a rollback is complete here, or anywhere if this node refuses it; return warnings."""
    record = request.record
    deadline = m.tasks.now + request.timeout
    while m.catalog.get(record.key) == record:
        if versions.is_on_shared_disk(m, record) or record in m.versions.claimed_versions(record.key):
            break  # It can be read here.
        if m.placement.current_version(record) != record:
            raise OperationFailed(
                f"{record.kind} {record.name} was not rolled back: the last copy of the older version was "
                f"lost before version {record.sequence} was made from it; see `ringgossip versions`"
            )
        if m.fetching.refusal(m.me, record) and m.replica_map.holders(record):
            break  # It will never be here, but another node has it.
        if m.tasks.now >= deadline:
            why = m.explainer.why_not_here(record, m.tasks.now)
            return (f"it is published, but not on this node yet: {why.rstrip('.')}",)
        yield Pause([], deadline)
    return ()


def _find_changed_shards(m: Machines, index: Record, deadline: float) -> Task[list[Record]]:
    """Return the versions of the shards that an index names, except those that are current already."""
    save = save_of(index)
    if save is None:
        _require_shards_rolled_back(m, index)
        return []
    candidates: dict[str, list[Record]] = {}
    for name in shard_names(index.name, save.shards):
        slot = Slot(index.kind, ANY_AUTHOR, name)
        candidates[name] = yield from versions.find_near(m, slot, index, deadline)
    shards = shards_of(index, lambda shard_name: candidates[shard_name])
    if not shards:
        raise OperationFailed(
            f"cannot roll back to {index.key.text}@{index.sequence}: no living member holds one of its "
            "shards; see `ringgossip versions`"
        )
    return [shard for shard in shards if not _is_current_content(m, shard)]


def _find_save(m: Machines, target: Record, deadline: float) -> Task[list[Record]]:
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
    """Refuse an index that names no save, if the user would get the current weights."""
    current = m.catalog.latest(index.kind, index.name)
    if current is None:
        return
    save = save_of(current)
    if save is None:
        return
    names = shard_names(index.name, save.shards)
    for name in names:
        shard = m.catalog.latest(index.kind, name)
        if shard is not None and is_rollback(shard):
            return  # The user has begun to follow the advice below.
    raise OperationFailed(
        f"cannot roll back to {index.key.text}@{index.sequence}: that version does not say which shards "
        f"belong to it; roll back each shard first, beginning with {names[0]}"
    )


def _is_current_content(m: Machines, record: Record) -> bool:
    """Return whether the name's current version has this content, and can be obtained."""
    current = m.catalog.latest(record.kind, record.name)
    if current is None:
        return False
    is_same = current.root == record.root and save_of(current) == save_of(record)
    return is_same and _is_available(m, current)


def _is_available(m: Machines, record: Record) -> bool:
    available = m.older_versions.available_versions(record.key, across_tombstones=True)
    return any(version == record for version, _holders in available)


def _publish(
    m: Machines,
    ticket: int,
    target: Record,
    current: Record,
    deadline: float,
    partners: bytes = b"",
    *,
    overrides_file: bool = True,
    saved_at: float | None = None,
) -> Task[Published]:
    """Publish the content of `target` in place of `current`, and wait until the record is on disk."""
    publication_ticket = publication_ticket_of(ticket)
    out = on_own_records.roll_back(
        m,
        publication_ticket,
        target,
        current,
        m.tasks.now,
        partners,
        overrides_file=overrides_file,
        saved_at=saved_at,
    )
    answer: Published | PublishRefused | None = yield Pause(out, deadline, awaits_result=True)
    if answer is None:
        raise TimedOut(f"{target.kind} {target.name} is not rolled back yet: its record is not on disk")
    if isinstance(answer, PublishRefused):
        raise OperationFailed(f"{target.kind} {target.name} was not rolled back: {answer.reason}")
    return answer


def _fetch_if_only_in_bucket(m: Machines, record: Record, deadline: float) -> Task[None]:
    """Download a version that no member holds: a rollback takes its content from a member's copy."""
    failure = f"cannot roll back to {record.key.text}@{record.sequence}"
    while _is_only_in_bucket(m, record):
        refusal, out = versions.fetch(m, record)
        if refusal or m.tasks.now >= deadline:
            yield Pause(out, m.tasks.now)
            why = refusal or "it was not downloaded in time; try again"
            raise OperationFailed(f"{failure}, which only the bucket has: {why}")
        yield Pause(out, min(deadline, m.tasks.now + versions.RENEW_INTERVAL))
    if not _is_available(m, record):
        raise OperationFailed(f"{failure}: no copy is intact")


def _is_only_in_bucket(m: Machines, record: Record) -> bool:
    available = m.older_versions.available_versions(record.key)
    return any(version == record and holders == [BUCKET] for version, holders in available)


def _roll_back_sidecars(m: Machines, ticket: int, target: Record, deadline: float) -> Task[tuple[str, ...]]:
    """Republish the sidecars of a version, if any are left; return warnings."""
    slot = Slot(*bundle_key(target.key))
    current = m.catalog.latest(slot.kind, slot.name)
    if current is None:
        ended_bundles = m.catalog.named(slot.kind, slot.name)
        if not any(m.catalog.hides_older(record) for record in ended_bundles):
            return ()  # Only sidecars that were rotated out or renamed are brought back.
    candidates = yield from versions.find_near(m, slot, target, deadline)
    bundle = next((record for record in candidates if belongs_to(record, target)), None)
    if bundle is None:
        return (f"version {target.sequence} has no sidecars, or no living member holds them",)
    try:
        yield from _fetch_if_only_in_bucket(m, bundle, deadline)
        if has_listed_sidecars(bundle):
            for suffix in CHECKSUMS:
                checksum_slot = slot._replace(name=target.name + suffix)
                yield from _roll_back_checksum(m, ticket, checksum_slot, bundle, deadline)
        yield from _publish(m, ticket, bundle, current or bundle, deadline)
    except TimedOut:
        raise
    except OperationFailed as error:
        return (f"it has no sidecars: {error}",)
    return ()


def _roll_back_checksum(m: Machines, ticket: int, slot: Slot, bundle: Record, deadline: float) -> Task[None]:
    """Republish a bundled checksum file under its own name, for readers that take only that."""
    current = m.catalog.latest(slot.kind, slot.name)
    if current is None:
        return
    candidates = yield from versions.find_near(m, slot, bundle, deadline)
    # A bundle has the time of its newest sidecar.
    earlier = (record for record in candidates if record.attrs.modified_ns <= bundle.attrs.modified_ns)
    checksum = max(earlier, key=lambda record: record.attrs.modified_ns, default=None)
    if checksum is not None and not _is_current_content(m, checksum):
        yield from _fetch_if_only_in_bucket(m, checksum, deadline)
        yield from _publish(m, ticket, checksum, current, deadline)
