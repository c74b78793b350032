"""Publish this node's files: the store prepares them, then the core assigns a sequence and signs them.

Files can be published in a batch that shares one thread handoff, one transaction and one
message, which are most of the cost for tiny files. One failing file does not fail the batch.
"""

import math
import os
from collections.abc import Callable, Collection, Container, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import cached_property, partial
from itertools import chain
from pathlib import Path
from typing import Any

import trio

from ringgossip._base.frozen import frozen
from ringgossip._base.passes import Worklist
from ringgossip._base.paths import exists
from ringgossip._base.text import names_text, quoted
from ringgossip.config import ShareFolder
from ringgossip.content.manifest import root_hash
from ringgossip.content.names import require_artifact_name
from ringgossip.content.order import mirror_series
from ringgossip.content.pruned import PRUNED_FROM
from ringgossip.content.record import ArtifactKey, Record, Scalar, VersionAttributes
from ringgossip.content.saves import NO_STATEMENT, SavedFile, Statement
from ringgossip.content.shards import INDEXES
from ringgossip.content.sidecars import belongs_to, bundle_key
from ringgossip.content.steps import WHOLE_STEP, is_declared_whole
from ringgossip.content.successions import DECISION
from ringgossip.errors import OperationFailed, StoreError, TimedOut, UsageError
from ringgossip.filters import fits, is_excluded
from ringgossip.folders.publishing.save_checks import Expectation, SaveChecks
from ringgossip.folders.publishing.secret_check import IsSecret, SecretCheck
from ringgossip.folders.sharing.selection import excluded_inside, is_one_version, shared_names
from ringgossip.identity.certificate import BUNDLE_SUFFIX
from ringgossip.kinds import KINDS
from ringgossip.net.thread_pools import Workers, one_by_one
from ringgossip.protocol.core import Draft, Effect, Published, PublishRefused
from ringgossip.protocol.requests.answers import RollbackRequest, RolledBack
from ringgossip.runtime.engine import Engine
from ringgossip.storage.files.disk import only
from ringgossip.storage.layout import COLLECTED
from ringgossip.storage.published.prepared import Prepared, ProgressCallback
from ringgossip.storage.published.reading import AS_IT_IS, Reading, TruncatedSave, Unfinished

_SAVE_TICK = 0.002  # seconds. Records state their time in milliseconds.
_SIGNED_AT_ONCE = 1000  # A save of more files is signed in steps, so that the peer goes on answering.

_Answer = Published | PublishRefused
# A call into the core: it takes a ticket (request id) and the current time, and returns effects.
_Question = Callable[[int, float], list[Effect]]


@frozen
class Publication:
    """A file or folder that is to be published."""

    kind: str
    source: Path
    name: str
    metadata: Mapping[str, Scalar]
    replace: bool = False  # allow a name that was published from another path before
    progress: ProgressCallback | None = None
    revive: bool = True  # False: a withdrawn artifact stays so until its content or metadata change
    inside: Path | None = None  # `source` must resolve to a path under this folder
    versions: int = 0  # How many versions holders keep. The default, 0, defers to `retention:`.
    lifetime: int = 0  # Seconds until the version expires. The default, 0, defers to `retention:`.
    position: int = 0  # see `VersionAttributes`
    # True if the file was already in its shared folder at startup, so it may be outdated.
    preexisting: bool = False
    is_overwritten: bool = False  # see `Draft.is_overwritten`
    is_undated: bool = False  # see `Draft.is_undated`
    follows_ns: int | None = None  # see `Draft.follows_ns`
    restores: bool = False  # bring back the expired version of this file, pinned
    offloaded: bool = False  # see `VersionAttributes.offloaded`
    is_temporary: bool = False  # The store takes `source` over: see `Publishing.take_over`.
    # Refuse a source with another mtime or size: only this state is finished, or described by `metadata`.
    modified_ns: int | None = None
    size: int | None = None
    reading: Reading = AS_IT_IS
    expected: Expectation | None = None  # Refuse the remains of an interrupted save.
    # Set if its batch is one save, of which all is signed or nothing: the files of it that have left before.
    earlier: Collection[str] | None = None
    is_committed: bool = False  # The program has stated its save, so even the same content gets a version.
    prepared: Prepared | None = None  # the result of `check`
    take_as_copy: Callable[[Prepared], bool] | None = None  # If it returns True, the outcome is `OnlyACopy`.
    # Files are read concurrently, but must be signed in order. A publication waits for the event `after`, and
    # then sets the event `signed` to let the next one proceed.
    after: trio.Event | None = None
    signed: trio.Event | None = None


class Postponed(StoreError):
    """The core cannot sign now, for example with an expired token. The disk is healthy."""

    def __init__(self, message: str, reason: str = "") -> None:
        super().__init__(message)
        self.reason = reason  # the message without the artifact's name


class PathTaken(OperationFailed):
    """A listed name of ours is at, above or below this one. The publication can succeed once that ends."""


class OnlyACopy(Exception):
    """The file is not signed, because another author has published its content."""

    def __init__(self, root: bytes) -> None:
        super().__init__()
        self.root = root


Outcome = tuple[Published, Prepared] | Exception


class Publisher:
    """Publishes this node's artifacts. Publications of the same name run one at a time, in FIFO order."""

    def __init__(self, engine: Engine, saves: SaveChecks) -> None:
        self._engine = engine
        self._saves = saves
        # The queue of publications for each (kind, name). Each sets its event when it finishes.
        self._turns: dict[tuple[str, str], list[trio.Event]] = {}
        self._last_save_at = -math.inf
        self._secrets = SecretCheck(engine)

    async def publish(self, batch: Sequence[Publication], readers: Workers, deadline: float) -> list[Outcome]:
        """Publish files with distinct names, reading them in `readers`; return each file's outcome."""
        with ExitStack() as held:
            for earlier in held.enter_context(self._queue_for([(each.kind, each.name) for each in batch])):
                await earlier.wait()
            jobs = one_by_one([partial(self._begin, each, held) for each in batch])
            ready = [index for index, job in enumerate(jobs) if not isinstance(job, Exception)]
            read = await readers.call(partial(self._read_all, [jobs[index] for index in ready]), self.discard)
            found: dict[int, Any] = dict(enumerate(jobs)) | dict(zip(ready, read, strict=True))
            prepared = {index: one for index, one in found.items() if isinstance(one, Prepared)}
            await self._wait_for_predecessors(batch, read)
            is_save = batch[0].earlier is not None
            if is_save and not all(isinstance(file, Prepared | IsSecret) for file in found.values()):
                self.discard(read)
                found |= dict.fromkeys(prepared, Unfinished("another file of its save cannot be published"))
                return list(found.values())
            for index, file in list(prepared.items()):
                if (take_as_copy := batch[index].take_as_copy) and take_as_copy(file):
                    self.discard([prepared.pop(index)])
                    found[index] = OnlyACopy(file.root)
            stated = self._statements([batch[index] for index in prepared], list(prepared.values()))
            at = self._time_of_save() if is_save else None
            questions = [
                (partial(self._sign, file, batch[index], stated.get(file.name, NO_STATEMENT), at), file)
                for index, file in prepared.items()
            ]
            for index, answer in zip(prepared, await self._ask(questions, deadline), strict=True):
                found[index] = self._outcome(prepared[index], answer)
            return list(found.values())

    def _time_of_save(self) -> float:
        """Return the time for the records of a save. It identifies the save, so no two get the same."""
        self._last_save_at = max(trio.current_time(), self._last_save_at + _SAVE_TICK)
        return self._last_save_at

    def _read_all(self, jobs: list[Callable[[], Prepared]]) -> list[Prepared | Exception]:
        """Prepare the files of a batch, and make their snapshots durable together. Blocks."""
        store, read = self._engine.store, one_by_one(jobs)
        prepared = [file for file in read if isinstance(file, Prepared)]
        try:
            store.sync_prepared(prepared)
        except StoreError as error:
            for file in prepared:
                store.discard(file)
            return [error] * len(read)
        return read

    async def check(
        self, batch: Sequence[Publication], readers: Workers, ending: Container[str]
    ) -> list[Prepared | Exception]:
        """Read files as `publish` does, but sign nothing. The names in `ending` conflict with none of them.

        Pass each result on as `Publication.prepared`, or `discard` it.
        """
        with ExitStack() as held:
            for earlier in held.enter_context(self._queue_for([(what.kind, what.name) for what in batch])):
                await earlier.wait()
            jobs = [self._begin(what, held, ending) for what in batch]
            return await readers.call(partial(one_by_one, jobs), self.discard)

    async def _wait_for_predecessors(self, batch: Sequence[Publication], read: Sequence[object]) -> None:
        try:
            for each in batch:
                if each.after is not None:
                    await each.after.wait()
        except BaseException:
            self.discard(read)
            raise
        # Release the next publications now. The order holds, because the caller signs this batch before any
        # other task runs.
        for each in batch:
            if each.signed is not None:
                each.signed.set()

    async def withdraw(
        self, key: ArtifactKey, deadline: float, renamed: bool = False, up_to: int | None = None
    ) -> Record:
        """Withdraw one of this node's artifacts, and return its last record."""
        core = self._engine.core
        [answer] = await self._ask(
            [(lambda ticket, now: core.withdraw(ticket, key, now, renamed, up_to), None)], deadline
        )
        if answer is None:
            raise TimedOut(f"{key.text} is not withdrawn yet: its record is not on disk")
        if isinstance(answer, PublishRefused):
            raise OperationFailed(f"{key.text} was not withdrawn: {answer.reason}")
        return answer.record

    async def state(self, kind: str, name: str, metadata: Mapping[str, Scalar]) -> None:
        """Sign a tombstone that only carries metadata. Raises `OperationFailed`."""
        core, chunk_size = self._engine.core, KINDS[kind].chunk_size
        content = 0, chunk_size, root_hash(0, chunk_size, b""), metadata

        def question(ticket: int, now: float) -> list[Effect]:
            return core.publish(Draft(ticket, kind, name, *content, withdrawn=True), now)

        [answer] = await self._ask([(question, None)], math.inf)
        if isinstance(answer, PublishRefused):
            raise OperationFailed(f"{kind} {name} was not signed: {answer.reason}")

    async def pin(self, key: ArtifactKey, pinned: bool, deadline: float) -> Record:
        """Set or clear a pin, and return the artifact's newest record once the pin is on disk."""
        if pinned:
            await self._restore(key, deadline)
        core, done = self._engine.core, "pinned" if pinned else "unpinned"
        question = partial(core.pin, key=key, pinned=pinned)
        [answer] = await self._ask([(lambda ticket, now: question(ticket, now=now), None)], deadline)
        if answer is None:
            raise TimedOut(f"{key.text} is not {done} yet: its record is not on disk")
        if isinstance(answer, PublishRefused):
            raise OperationFailed(f"{key.text} was not {done}: {answer.reason}")
        await self._engine.pools.index.call(lambda: None)  # The index thread writes the flag before this.
        # It may have expired while the pin waited for its turn.
        return (pinned and await self._restore(key, deadline)) or answer.record

    async def _restore(self, key: ArtifactKey, deadline: float) -> Record | None:
        """Publish an expired artifact of ours again, pinned, if its file is still there."""
        engine, workers = self._engine, self._engine.pools.publishers
        record = engine.core.query.record(key)
        if record is None or not engine.core.query.is_restorable(key):
            return None
        source = await workers.call(partial(self._find_source, key))
        if source is None:
            return None
        what = Publication(key.kind, source, key.name, record.metadata, restores=True)
        restored = only(await self.publish([what], workers, deadline))[0].record
        bundle = engine.core.query.record(bundle_key(key))
        if bundle is not None and belongs_to(bundle, restored):
            with suppress(OperationFailed):  # Sidecars that have changed are published by their watcher.
                await self._restore(bundle.key, deadline)
        return restored

    def _find_source(self, key: ArtifactKey) -> Path | None:
        """Return the file of one of our names, if it exists. Blocks.

        A new data folder has no source for a name that ended earlier, but `share:` says where to look.
        """
        known = self._engine.store.source_of(key.kind, key.name)
        shares = (share for share in self._engine.config.share if share.kind == key.kind and not share.as_)
        paths = [share.folder / key.name for share in shares] if known is None else [Path(known)]
        return next((path for path in paths if exists(path)), None)

    async def roll_back(self, request: RollbackRequest) -> RolledBack:
        """Republish an older version's content, between the other publications of that name."""
        core, kind, name = self._engine.core, request.kind, request.name
        name += "/" * bool(not core.query.named(kind, name) and core.query.named(kind, f"{name}/"))
        with ExitStack() as held:
            for earlier in held.enter_context(self._queue_for([(kind, name), (kind, name + BUNDLE_SUFFIX)])):
                await earlier.wait()
            if core.query.named(kind, name) and not self._is_listed(kind, name):
                held.enter_context(self._names.claim(kind, name))
            answer: RolledBack = await self._engine.request(request)
            if not answer.unchanged:
                self._names.add(kind, answer.record.name)
            return answer

    @contextmanager
    def _queue_for(self, keys: list[tuple[str, str]]) -> Iterator[list[trio.Event]]:
        """Join the queues of these names; yield the events of the earlier publications to wait for."""
        finished = trio.Event()
        earlier = [turn for key in keys for turn in self._turns.get(key, ())]
        for key in keys:
            self._turns.setdefault(key, []).append(finished)
        try:
            yield earlier
        finally:
            finished.set()
            for key in keys:
                self._turns[key].remove(finished)
                if not self._turns[key]:
                    del self._turns[key]

    @cached_property
    def _names(self) -> OwnNames:
        core = self._engine.core
        names = OwnNames(core.name, self._is_listed, self._is_archived)
        for record in core.query.authored(core.name).values():
            names.add(record.kind, record.name)
        return names

    def _is_archived(self, kind: str, name: str) -> bool:
        core = self._engine.core
        key = ArtifactKey(kind, core.name, name)
        return key.hash not in core.query.authored(core.name) and core.query.is_unlisted(key)

    def _is_listed(self, kind: str, name: str) -> bool:
        core = self._engine.core
        record = core.query.record(ArtifactKey(kind, core.name, name))
        return record is not None and not core.query.unlisted(record)

    def _begin(
        self, what: Publication, held: ExitStack, ending: Container[str] = ()
    ) -> Callable[[], Prepared]:
        """Claim the name until `held` closes, and return the blocking work to run in a thread."""
        core = self._engine.core
        key = ArtifactKey(what.kind, core.name, require_artifact_name(what.name))
        if f"{what.source}/".startswith(f"{self._engine.store.data}/{COLLECTED}/"):
            raise UsageError(
                f"{what.source} is collected from what others publish: "
                "switch `collect:` on where it is wanted"
            )
        is_listed = self._is_listed(key.kind, key.name)
        if not is_listed:  # Only a new or revived name can introduce a conflict.
            held.enter_context(self._names.claim(what.kind, what.name, ending))
        before = core.query.visible(key)
        recycle = before is not None and not core.query.is_pulled(before.root)
        return partial(self._prepare, what, core.query.record(key), recycle, is_listed)

    def _prepare(self, what: Publication, known: Record | None, recycle: bool, is_listed: bool) -> Prepared:
        store, kind, name = self._engine.store, what.kind, what.name
        if what.prepared is not None:
            return what.prepared
        if what.is_temporary:
            node = self._engine.core.name if DECISION in what.metadata else ""
            return store.take_over(kind, what.source, name, what.metadata, node)
        before = store.source_of(kind, name)
        if (
            before is not None
            and before != str(what.source)
            and (remedy := self._takeover_remedy(what, before))
        ):
            raise OperationFailed(f"{kind} {name} was published from {before}: {remedy}")
        readable = Path(what.reading.moved_to or what.source)
        self._secrets.before_reading(kind, name, what.source, readable)
        prepared = self._read(self._with_exclusions(what), known, recycle)
        if what.modified_ns not in (None, prepared.modified_ns) or what.size not in (None, prepared.size):
            store.discard(prepared)
            # The next save has overtaken this one. A refusal would let the other files leave without it.
            failure = OperationFailed if what.earlier is None else Unfinished
            raise failure(f"{what.source} changed while it was read")
        self._secrets.after_reading(prepared, what.source, known.root if known and is_listed else None)
        for share in self._engine.config.share:
            if share.mirrors_models and share.kind == kind and what.source == share.folder / name:
                prepared = self._saves.with_named_path(prepared, share.folder, readable, known)
        if known is not None and not known.withdrawn and is_declared_whole(known):
            prepared = replace(prepared, metadata={WHOLE_STEP: True, **prepared.metadata})
        return prepared

    def _with_exclusions(self, what: Publication) -> Publication:
        """Apply `exclude:` to a shared subfolder under its own name, also if a command publishes it.

        `offload` deletes the folder, so it sends all of it or refuses. A commit's copy lacks those files.
        """
        if not what.name.endswith("/") or what.offloaded or what.reading.moved_to:
            return what
        for share in self._engine.config.share:
            path = os.path.relpath(what.source, share.folder)
            is_its_name = share.name_of(f"{path}/") == what.name and not path.startswith("../")
            if share.kind == what.kind and is_its_name and _sends_folder(share, path):
                excluded = excluded_inside(share, what.source)
                return replace(what, reading=what.reading._replace(excluded=excluded))
        return what

    def _read(self, what: Publication, known: Record | None, recycle: bool) -> Prepared:
        """Prepare a source, unless it is a truncated save that the user has not published."""
        store = self._engine.store
        how = what.progress, what.inside, recycle, what.reading
        prepare = partial(store.prepare, what.kind, what.source, what.name, what.metadata, *how)
        if what.expected is None:
            return prepare()
        source = Path(what.reading.moved_to or what.source)
        try:
            parts, file_names = self._saves.check_save(source, what.expected, what.reading.excluded)
        except TruncatedSave:
            if known is None or not what.expected.may_be_overridden:
                raise
            prepared = prepare()
            if prepared.root == known.root:
                return prepared
            store.discard(prepared)
            raise
        return replace(prepare(), parts=parts, file_names=file_names)

    def _takeover_remedy(self, what: Publication, before: str) -> str:
        """Return what the user must do before a name gets a new source; "" if nothing."""
        if what.replace:
            return ""
        if what.offloaded:
            return "use another name, with --name"
        if what.inside is None and not what.is_committed:
            return "use another name, or pass --replace"
        if KINDS[what.kind].has_games:
            names = shared_names(self._engine.config.share, what.kind, Path(before))
            if names and what.name not in names:
                return ""  # A changed entry has given that file another name.
        for share in self._engine.config.share:
            if share.kind == what.kind and Path(before).is_relative_to(share.folder):
                name = share.name_of(str(Path(before).relative_to(share.folder)))
                if name.removesuffix("/") == what.name.removesuffix("/"):
                    return "that path is shared too and keeps the name, so rename this file"
        # The next run has a folder of its own, or the folder has moved.
        with suppress(OSError):
            if not what.is_committed and Path(before).stat().st_mtime_ns > what.source.stat().st_mtime_ns:
                return "that file is newer; touch this one to replace it"
        return ""

    def _statements(self, batch: Sequence[Publication], files: list[Prepared]) -> Mapping[str, Statement]:
        """Return what the records of a save state. A lone shard index goes on naming its shards."""
        if not batch:
            return {}
        first = batch[0]
        is_lone_index = first.inside is not None and len(batch) == 1 and first.name.endswith(INDEXES)
        if first.earlier is None and not is_lone_index:
            return {}
        statements = self._saves.statements(self._engine.core, first.kind)
        from_before = (file for what, file in zip(batch, files) if what.preexisting)
        may_be_older = {
            file.name for file in from_before if statements.may_be_older(file.name, file.modified_ns)
        }
        saved = [SavedFile(file.name, file.root, file.size) for file in files]
        if first.is_committed:
            return statements.of_commit(saved, first.earlier or ())
        overwritten = {what.name for what in batch if what.is_overwritten}
        return statements.of(saved, first.earlier or (), may_be_older, overwritten)

    def _sign(
        self, one: Prepared, what: Publication, stated: Statement, at: float | None, ticket: int, now: float
    ) -> list[Effect]:
        content = (one.size, one.chunk_size, one.root, {**one.metadata, **stated.label})
        versions = what.versions or stated.versions or 1
        attrs = VersionAttributes(modified_ns=one.modified_ns, versions=versions, lifetime=what.lifetime)
        attrs = attrs._replace(
            published_at=0 if at is None else int(1000 * self._engine.core.query.wall(at)),
            preexisting=what.preexisting,
            one_version=what.versions == 1,
            offloaded=what.offloaded,
            position=what.position,
            parts=one.parts,
            file_names=one.file_names,
            partners=stated.partners,
        )
        # Also if a command publishes the file, as it does to override a refusal.
        shared = (share.folder / one.name for share in self._engine.config.share if share.kind == one.kind)
        attrs = attrs._replace(undoable=what.inside is not None or what.source in shared)
        if PRUNED_FROM in one.metadata:
            # An undo copy of each pruned step would fill the holders' disks.
            attrs = attrs._replace(undoable=False, history_from=1)
        mirrors = (share for share in self._engine.config.share if share.mirror and share.kind == one.kind)
        # Another entry may share the rest of a mirror's folder.
        mirrors = (share for share in mirrors if one.name.endswith("/") or fits(one.name, share.match))
        if not what.offloaded and any(what.source == share.folder / one.name for share in mirrors):
            attrs = attrs._replace(series=mirror_series(one.kind, one.name))
        draft = Draft(
            ticket,
            one.kind,
            one.name,
            *content,
            revive=what.revive or stated.revives,
            attrs=attrs,
            recreated=one.recreated,
            begins_anew=one.begins_anew,
            restores=what.restores,
            files=one.files,
            scanned=what.inside is not None and not what.revive,
            deletion=one.deletion,
            is_overwritten=what.is_overwritten,
            is_undated=what.is_undated,
            follows_ns=what.follows_ns,
            has_runs=one.kind == "models",
            forced=what.is_committed,
        )
        return self._engine.core.publish(draft, now)

    async def _ask(
        self, questions: Sequence[tuple[_Question, Prepared | None]], deadline: float
    ) -> list[_Answer | None]:
        """Submit requests to the core; return its answers, with None for those that time out.

        Prepared content that the core does not sign is discarded.
        """
        answers: list[_Answer | None] = []
        for start in range(0, len(questions), _SIGNED_AT_ONCE):
            answers += await self._ask_at_once(questions[start : start + _SIGNED_AT_ONCE], deadline)
        return answers

    async def _ask_at_once(
        self, questions: Sequence[tuple[_Question, Prepared | None]], deadline: float
    ) -> list[_Answer | None]:
        engine, answers, answered = self._engine, dict[int, _Answer](), trio.Event()

        def on_answer(index: int, answer: _Answer) -> None:
            answers[index] = answer
            if len(answers) == len(questions):
                answered.set()
            if isinstance(answer, PublishRefused) or answer.unchanged:
                self.discard([questions[index][1]])

        with engine.together():
            for index, (question, _) in enumerate(questions):
                ticket = engine.pending.add(partial(on_answer, index))
                engine.perform(question(ticket, trio.current_time()))
        with trio.move_on_at(deadline):
            await answered.wait()
        return [answers.get(index) for index in range(len(questions))]

    def _outcome(self, prepared: Prepared, answer: _Answer | None) -> Outcome:
        if answer is None:
            return TimedOut(f"{prepared.kind} {prepared.name} is prepared, but its record is not on disk yet")
        if isinstance(answer, PublishRefused):
            # `StoreError` marks a local disk problem, not a bad file, so a shared folder retries it.
            text = f"{prepared.kind} {prepared.name} was not published: {answer.reason}"
            if not answer.again:
                return OperationFailed(text)
            return StoreError(text) if answer.by_disk else Postponed(text, answer.reason)
        self._names.add(prepared.kind, prepared.name)
        return answer, prepared

    def discard(self, found: Sequence[object]) -> None:
        """Delete prepared content that will not be signed: a snapshot may be as large as its database."""
        for one in found:
            if isinstance(one, Prepared):
                job = partial(self._engine.store.discard, one)
                self._engine.pools.publishers.submit(job, lambda _: None, lambda _: None)


def _sends_folder(share: ShareFolder, path: str) -> bool:
    """Return whether an entry may send this subfolder as one version. Several may share a folder."""
    if is_excluded(path, share.exclude):
        return False
    return share.commits or is_one_version(share, path, has_signs=lambda: True)


# --- name conflicts -------------------------------------------------------------------------------


_CHECKS_PER_NAME = 2  # more than 1, so that ended names leave faster than new ones come


class OwnNames:
    """Detects conflicts among the names that one peer has published or is publishing.

    `a/x` conflicts with a file `a`. Only publishing checks this, because admitting a record from another peer
    must not depend on which other records exist.
    """

    def __init__(
        self,
        origin: str = "",
        is_listed: Callable[[str, str], bool] = lambda *_: True,
        is_archived: Callable[[str, str], bool] = lambda *_: False,
    ) -> None:
        self._origin = origin
        self._is_listed = is_listed
        self._is_archived = is_archived
        self._known = Worklist[tuple[str, str]]()  # the published names, in the order of their next check
        # (kind, path) -> the names, published or claimed, at that path and below it
        self._at: dict[tuple[str, str], dict[str, None]] = {}
        self._below: dict[tuple[str, str], dict[str, None]] = {}
        self._claimed: dict[tuple[str, str], bool] = {}  # publications in progress -> the name is known

    def _groups(self, kind: str, name: str) -> list[dict[str, None]]:
        path = name.removesuffix("/")
        above = [self._below.setdefault((kind, folder), {}) for folder in _folders(path)]
        return [self._at.setdefault((kind, path), {}), *above]

    def add(self, kind: str, name: str) -> None:
        """Note a name that was published. Each call also forgets a few that have long ended."""
        for other in self._known.take(_CHECKS_PER_NAME):
            if other not in self._claimed and self._is_archived(*other):
                self._remove(*other)
            else:
                self._known.add(other)
        self._known.add((kind, name))
        for group in self._groups(kind, name):
            group[name] = None
        if (kind, name) in self._claimed:
            self._claimed[kind, name] = True

    def _remove(self, kind: str, name: str) -> None:
        whole = name.removesuffix("/")
        for table, path in (self._at, whole), *((self._below, folder) for folder in _folders(whole)):
            del table[kind, path][name]
            if not table[kind, path]:
                del table[kind, path]

    @contextmanager
    def claim(self, kind: str, name: str, ending: Container[str] = ()) -> Iterator[None]:
        """Reserve `name` during the block, so that no conflicting name can be published.

        Raises `OperationFailed` if a conflicting name was published or is being published.
        """
        conflicts = [other for other in self.conflicting_names(kind, name) if other not in ending]
        if conflicts:
            # Sidecars are withdrawn with their subject.
            conflicts = [other for other in conflicts if not other.endswith(BUNDLE_SUFFIX)] or conflicts
            first = ArtifactKey(kind, self._origin, conflicts[0]).text
            raise PathTaken(
                f"{kind} {name} conflicts with {names_text(conflicts)}, because a file and a folder cannot "
                f"share a name: run `ringgossip withdraw {quoted(first)}`"
                f"{' and so on' * (len(conflicts) > 1)}, "
                "or use another name"
            )
        groups = self._groups(kind, name)
        self._claimed[kind, name] = name in groups[0]
        for group in groups:
            group[name] = None
        try:
            yield
        finally:
            if not self._claimed.pop((kind, name)):
                self._remove(kind, name)

    def conflicting_names(self, kind: str, name: str) -> Iterator[str]:
        """Yield the conflicting names that are listed or being published."""
        path = name.removesuffix("/")  # a folder conflicts with a file of the same name
        groups = [self._at.get((kind, above), ()) for above in (path, *_folders(path))]
        for other in chain(*groups, self._below.get((kind, path), ())):
            if other != name and ((kind, other) in self._claimed or self._is_listed(kind, other)):
                yield other


def _folders(path: str) -> list[str]:
    parts = path.split("/")
    return ["/".join(parts[:end]) for end in range(1, len(parts))]
