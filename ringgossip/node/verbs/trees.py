"""`wait`, `versions` and `rollback` under a custom kind, whose names may be entries of trees, or symlinks."""

import math
from collections.abc import Awaitable, Callable
from functools import partial
from heapq import merge
from operator import itemgetter
from pathlib import Path
from typing import Final

import trio

from ringgossip._base.tree_names import is_tree_index, is_tree_part
from ringgossip.content.named_paths import link_metadata, link_text
from ringgossip.content.record import EXECUTABLE as IS_EXECUTABLE
from ringgossip.content.record import FILE_EPOCH, ArtifactKey, Record, Scalar
from ringgossip.errors import OperationFailed, TimedOut, UsageError
from ringgossip.folders.publishing.publisher import Publication, Publisher
from ringgossip.kind_names import is_named_kind
from ringgossip.node.deliveries import Deliveries
from ringgossip.node.results import artifact_of
from ringgossip.protocol.catalog.rollback import FROM_TREE, ROLLBACK_OF
from ringgossip.protocol.requests.answers import (
    HistoryRequest,
    KeptVersion,
    RollbackRequest,
    RolledBack,
    VersionsRequest,
    WaitRequest,
)
from ringgossip.results import Artifact
from ringgossip.runtime.engine import Engine
from ringgossip.runtime.tasks import first_result
from ringgossip.storage.files.disk import only
from ringgossip.trees.delivery.folder import DeliveredTrees
from ringgossip.trees.rules.format import EXECUTABLE, FOLDER, LINK
from ringgossip.trees.rules.offers import Offer, latest, offer_of
from ringgossip.trees.rules.verdicts import Row, Use, content_of

MAX_LISTED_FILES: Final = 20_000  # in the result of `wait --all`; with more, it has each tree instead
_MIN_SECONDS: Final = 1.0  # Even with no time left, a caller learns that the file is already there.
_RETRY: Final = 1.0

WaitForSingle = Callable[[WaitRequest, bool], Awaitable[Artifact]]


class TreeVerbs:
    """The part of those verbs that concerns trees."""

    def __init__(self, engine: Engine, publisher: Publisher, deliveries: Deliveries) -> None:
        self._engine = engine
        self._query = engine.core.query
        self._publisher = publisher
        self._deliveries = deliveries
        self._trees = deliveries.trees

    async def _catalog_known(self, kind: str) -> None:
        await self._engine.request(VersionsRequest(kind, "*", None))  # It waits for the first comparison.
        await self._trees.known(kind).current()

    def _entry(self, kind: str, name: str, origin: str | None) -> Offer | None:
        """Return what counts under a name, if that is a file or a symlink in a tree."""
        known = self._trees.known(kind)
        if not any(source.tree.get(name) for source in known.sources.values()):
            return None
        offer = latest(known.offers().of(name, origin))
        is_wanted = (
            offer is not None and not offer.is_single and (offer.entry.is_file or offer.entry.type == LINK)
        )
        return offer if is_wanted else None

    def _artifact(self, offer: Offer, path: Path | None) -> Artifact:
        assert offer.source is not None
        entry, tree = offer.entry, artifact_of(self._query.artifact_view(offer.source.record), None)
        metadata = {key: value for key, value in tree.metadata.items() if key not in ("entries", "bytes")}
        root = entry.content if entry.is_file else ""
        return tree._replace(
            name=entry.path,
            sequence=entry.version,
            size=entry.size,
            root=root,
            metadata=metadata,
            path=None if path is None else str(path),
        )

    # --- one name ---------------------------------------------------------------------------------

    async def wait_for(
        self, request: WaitRequest, delivered: bool, wait_for_single: WaitForSingle
    ) -> Artifact:
        """Return a file or a symlink, with a path at which its bytes can be read."""
        kind, name = request.kind, request.name
        deadline = trio.current_time() + max(request.timeout, _MIN_SECONDS)
        if delivered:
            self._deliveries.getting(kind, name)  # Raises if no rule delivers it.
        with trio.move_on_after(request.timeout / 2 + _MIN_SECONDS / 2):
            await self._trees.known(kind).current()
        found: Artifact | Offer | None = self._requested(request)
        if found is None:
            left = max(0.0, min(request.timeout, round(deadline - trio.current_time(), 1)))
            as_single = partial(wait_for_single, request._replace(timeout=left), delivered)
            found = await first_result(
                partial(self._as_single, as_single, request), partial(self._until_in_tree, request)
            )
        with trio.move_on_at(max(deadline, trio.current_time() + _MIN_SECONDS)):
            if isinstance(found, Offer):
                artifact, offer = await self._locate(found, request, delivered), found
            else:
                record = self._query.record(ArtifactKey(kind, found.origin, found.name))
                if record is None or record.sequence != found.sequence or not link_text(record):
                    return found
                artifact, offer = found, offer_of(record)
            if offer.entry.type != LINK:
                return artifact
            rest = request._replace(newer_than=None, version=None, timeout=deadline - trio.current_time())
            return await self._behind_link(artifact, offer, rest, delivered, wait_for_single)
        obstacles = (
            trees.obstacles.text(name)
            for trees in self._trees.delivered(kind)
            if delivered and not trees.is_settled(name)
        )
        raise TimedOut(f"at the timeout, {next(obstacles, f'the bytes of {kind} {name} have not arrived')}")

    async def _as_single(
        self, wait: Callable[[], Awaitable[Artifact]], request: WaitRequest
    ) -> Artifact | Offer:
        try:
            return await wait()
        except TimedOut:
            raise
        except OperationFailed:  # An earlier single of this name has ended, or this is no version of one.
            if self._trees.known(request.kind).listed() and (offer := await self._search(request)):
                return offer
            raise

    def _requested(self, request: WaitRequest) -> Offer | None:
        offer = self._entry(request.kind, request.name, request.origin)
        if offer is None or offer.entry.version <= (request.newer_than or 0):
            return None
        return offer if request.version in (None, offer.entry.version) else None

    async def _search(self, request: WaitRequest) -> Offer | None:
        await self._catalog_known(request.kind)
        if (offer := self._requested(request)) is not None or request.version is None:
            return offer
        found = await self._trees.files(request.kind).versions(request.name, request.origin, request.version)
        return next((version.offer for version in found if version.offer.entry.type != FOLDER), None)

    async def _until_in_tree(self, request: WaitRequest) -> Artifact | Offer:
        offer = await self._search(request)
        while offer is None:
            await self._trees.known(request.kind).changed()
            offer = self._requested(request)
        return offer

    async def _locate(self, offer: Offer, request: WaitRequest, delivered: bool) -> Artifact:
        if not delivered:
            is_file = offer.entry.is_file
            return self._artifact(
                offer, await self._trees.files(request.kind).path_of(offer) if is_file else None
            )
        if request.version is not None and self._requested(request) is None:
            raise OperationFailed(
                f"version {request.version} of {request.name} no longer counts: wait without --delivered"
            )
        paths = [
            await self._delivered_path(trees, offer) for trees in self._getting(request.kind, request.name)
        ]
        path, warning = paths[0]
        return self._artifact(offer, path).noted(warning=warning)

    def _getting(self, kind: str, name: str) -> list[DeliveredTrees]:
        return [
            trees
            for trees in self._trees.delivered(kind)
            if any(rule.matches(kind, name) for rule in trees.rules)
        ]

    async def _delivered_path(self, trees: DeliveredTrees, offer: Offer) -> tuple[Path, str]:
        name = offer.entry.path
        await self._until_settled(trees, name)
        rows = await trees.rows(name, 0)
        ranked = sorted(
            rows, key=lambda row: (row.origin != offer.origin, row.content != content_of(offer.entry))
        )
        if ranked:
            path = trees.folder / ranked[0].path
            return path, f"a program has already taken {path} from this inbox" * (ranked[0].use == Use.AWAY)
        mirrors = (mirror.share.folder for mirror in self._trees.mirrors if offer.origin == self._query.name)
        for folder in (
            *mirrors,
            trees.folder / offer.origin,
            trees.folder,
        ):  # It is an original, or a single now.
            if await trio.Path(folder / name).exists():
                return folder / name, ""
        raise OperationFailed(f"{trees.folder / name} is missing: it has been deleted")

    async def _until_settled(self, trees: DeliveredTrees, name: str | None) -> None:
        await trees.check(name)
        while not trees.is_settled(name):
            await trio.sleep(_RETRY)
            await trees.check(name)

    async def _behind_link(
        self,
        link: Artifact,
        offer: Offer,
        request: WaitRequest,
        delivered: bool,
        wait_for_single: WaitForSingle,
    ) -> Artifact:
        """Wait until a symlink leads to the bytes of its target."""
        known = self._trees.known(request.kind)
        while True:
            offers = known.offers()
            target, passed = offers.follow(offer)
            if target is not None and target.entry.is_file:
                break
            if target is not None or offers.has_below(passed[-1], offer.origin):
                if delivered:
                    return link
                raise OperationFailed(
                    f"{link.text} is a symlink to the folder {passed[-1]}: wait with --delivered"
                )
            await trio.sleep(_RETRY / 2)
        wait = partial(self.wait_for, wait_for_single=wait_for_single)
        if not delivered:
            file = await wait(request._replace(name=target.entry.path, origin=offer.origin), False)
            return link._replace(path=file.path, size=file.size, root=file.root).noted(**vars(link))
        for trees in self._getting(request.kind, request.name):
            if all(trees in self._getting(request.kind, path) for path in passed):
                await wait(request._replace(name=passed[0], origin=offer.origin), True)
            await self._until_settled(trees, request.name)
        return link

    # --- all names --------------------------------------------------------------------------------

    async def wait_for_tree(self, index: Artifact, timeout: float) -> Artifact:
        """`wait --delivered` for the index that `artifacts` lists: return the folder that has its files."""
        self._deliveries.getting(index.kind)  # Raises if no rule delivers it.
        await self.with_all(index.kind, [], trio.current_time() + timeout)
        return index._replace(path=str(self._trees.delivered(index.kind)[0].folder))

    def has_a_file(self, kind: str) -> bool:
        return any(trees.has_a_file() for trees in self._trees.delivered(kind))

    async def with_all(self, kind: str, singles: list[Artifact], deadline: float) -> list[Artifact]:
        """Wait until the folders have all entries of the listed trees; return those and the singles."""
        known, folders = self._trees.known(kind), self._trees.delivered(kind)
        with trio.move_on_at(max(deadline, trio.current_time() + _MIN_SECONDS)) as scope:
            await known.current()
            for key, why in known.problems.items():
                raise OperationFailed(f"the small files of {key.origin} are missing: {why}")
            for trees in folders:
                await self._until_settled(trees, None)
        if scope.cancelled_caught:
            waiting = sorted(folders, key=lambda trees: trees.is_settled(None))
            raise TimedOut(f"at the timeout, {waiting[0].obstacles.text()}")
        entries = [entry for trees in folders for entry in await self._listing(trees)]
        paths = {single.path for single in singles}
        entries = sorted((entry for entry in entries if entry[1].path not in paths), key=itemgetter(0))
        dated = [(self._modified_ns(single), single) for single in singles]
        found = [artifact for _, artifact in merge(entries, dated, key=itemgetter(0))]  # the newest last
        for source in known.sources.values():
            if source.is_earlier and found:
                found[-1].noted(warning=f"no living node has the last changes of {source.record.origin}")
        return found

    def _modified_ns(self, single: Artifact) -> int:
        record = self._query.record(ArtifactKey(single.kind, single.origin, single.name))
        return 0 if record is None else record.attrs.modified_ns

    async def _listing(self, trees: DeliveredTrees) -> list[tuple[int, Artifact]]:
        """Return the files that trees have put into a folder, each with its mtime."""
        sources = {source.index.lineage: source for source in self._trees.known(trees.kind).sources.values()}
        indexes = {
            lineage: artifact_of(self._query.artifact_view(source.record), None)
            for lineage, source in sources.items()
        }
        rows = [] if trees.count > MAX_LISTED_FILES else await trees.rows(None, 2 * MAX_LISTED_FILES)
        if not rows:
            # They are too many, or are our own originals.
            has_files = (index for index in indexes.values() if index.metadata.get("bytes"))
            shown = (index for index in has_files if trees.count or index.origin == self._query.name)
            return [(0, index._replace(path=str(trees.folder))) for index in shown]

        def artifact(row: Row) -> Artifact:
            root = "" if row.type == LINK else row.content
            path = str(trees.folder / row.path)
            return indexes[row.lineage]._replace(
                name=row.name, sequence=row.version, size=row.size, root=root, metadata={}, path=path
            )

        there = (row for row in rows if row.use != Use.AWAY and row.type != FOLDER and row.lineage in indexes)
        return [(row.modified_ns, artifact(row)) for row in there]

    # --- earlier versions -------------------------------------------------------------------------

    async def with_versions(self, request: HistoryRequest, singles: list[KeptVersion]) -> list[KeptVersion]:
        """Add the versions that trees have of a name. Without one, show only the indexes of trees."""
        if not request.name:
            return [
                kept for kept in singles if is_tree_index(kept.key.name) or not is_tree_part(kept.key.name)
            ]
        versions = list(singles)
        for offer, kept in await self._trees.files(request.kind).versions(request.name, request.origin):
            entry, key = offer.entry, kept.key._replace(name=request.name)
            versions.append(KeptVersion(key, entry.version, entry.size, entry.published_at, 0, kept.holders))
        return (
            sorted(versions, key=lambda kept: -kept.published_at) if len(versions) > len(singles) else singles
        )

    async def roll_back(self, request: RollbackRequest) -> RolledBack | None:
        """Bring back what a tree had; return None if the request is about a single."""
        kind, name = request.kind, request.name.removesuffix("/")
        known = self._trees.known(kind)
        with trio.move_on_after(request.timeout):
            await self._catalog_known(kind)
            if is_tree_part(name):
                return await self._restore(
                    request, [record.key for record in known.listed() if record.name == name], ""
                )
            singles: list[KeptVersion] = await self._engine.request(
                HistoryRequest(kind, name, request.origin)
            )
            if not known.listed() or any(kept.sequence == request.to for kept in singles):
                return None
            for offer, kept in await self._trees.files(kind).versions(name, request.origin, request.to):
                if request.save or offer.entry.type == FOLDER:
                    return await self._restore(
                        request._replace(to=kept.sequence), [kept.key], "" if request.save else name
                    )
                return await self._publish_singly(offer, request)
            keys = [record.key for record in known.listed() if request.origin in (None, record.origin)]
            return None if singles else await self._restore(request, keys, name)
        raise TimedOut(f"at the timeout, version {request.to} of {kind} {name} has not arrived")

    async def _restore(
        self, request: RollbackRequest, keys: list[ArtifactKey], folder: str
    ) -> RolledBack | None:
        """Put many files back into our own tree."""
        mirror = next((mirror for mirror in self._trees.mirrors if mirror.share.kind == request.kind), None)
        for key in sorted(keys, key=lambda key: key.origin != self._query.name):
            try:
                restoring = await self._trees.files(request.kind).earlier_entries(key, request.to, folder)
            except OperationFailed:
                if folder:
                    continue  # It may be a folder of singles.
                raise
            if restoring.entries and mirror is None:
                raise OperationFailed(
                    f"these files are in a tree: roll them back on a node that mirrors {request.kind}"
                )
            restored = [await mirror.restore(restoring)] if restoring.entries and mirror is not None else []
            restored += await self._restore_singles(key, request, folder)
            if restored:
                return RolledBack(restored[0], unchanged=False, restored=tuple(restored))
            if not folder and (index := self._query.record(key)):
                return RolledBack(index, unchanged=True)
        if not folder:
            raise UsageError(f"{request.name} is not the index of a tree: see `ringgossip artifacts`")
        return None

    async def _restore_singles(self, key: ArtifactKey, request: RollbackRequest, folder: str) -> list[Record]:
        """Roll back the large files that an author's folder had with a version of its tree."""
        indexes: list[KeptVersion] = await self._engine.request(
            HistoryRequest(key.kind, key.name, key.origin)
        )
        began = max((kept.published_at for kept in indexes if kept.sequence <= request.to), default=0)
        ended = min((kept.published_at for kept in indexes if kept.sequence > request.to), default=math.inf)
        history: list[KeptVersion] = await self._engine.request(HistoryRequest(key.kind, "", key.origin))
        chosen: dict[str, KeptVersion] = {}
        for kept in sorted(history, key=lambda kept: kept.published_at):
            name = kept.key.name
            is_inside = not is_tree_part(name) and (not folder or name.startswith(f"{folder}/"))
            was_there = kept.published_at < ended and kept.ended_at > began
            # A file that was added while this version counted has no later one of the tree to show for it.
            if is_inside and was_there and (kept.published_at <= began or self._query.is_unlisted(kept.key)):
                chosen.setdefault(name, kept)
        requests = (
            RollbackRequest(key.kind, name, kept.sequence, key.origin, request.timeout)
            for name, kept in chosen.items()
        )
        answers = [await self._publisher.roll_back(request) for request in requests]
        return [answer.record for answer in answers if not answer.unchanged]

    async def _publish_singly(self, offer: Offer, request: RollbackRequest) -> RolledBack:
        """One file comes back as a single, which any node can sign."""
        kind, entry, engine = request.kind, offer.entry, self._engine
        current = latest(self._trees.known(kind).offers().of(entry.path))
        if (
            current is not None
            and current.entry[:3] == entry[:3]
            and (record := current.record or (current.source and current.source.record))
        ):
            return RolledBack(record, unchanged=True)
        if current is not None and current.origin != self._query.name:
            raise OperationFailed(
                f"only {current.origin} can roll back its {kind} {entry.path}: run this there"
            )
        metadata: dict[str, Scalar] = {
            ROLLBACK_OF: f"{offer.origin}@{entry.version}",
            FROM_TREE: True,
            FILE_EPOCH: entry.content[:12],
        }
        if entry.type == LINK:
            data = entry.content.encode()
            metadata |= link_metadata(entry.content)
        else:
            data = await self._trees.files(kind).content(offer)
            metadata |= {IS_EXECUTABLE: True} if entry.type == EXECUTABLE else {}
        file = engine.store.temporary_path()
        await engine.pools.copiers.call(partial(file.write_bytes, data))
        publication = Publication(kind, file, entry.path, metadata, is_temporary=True)
        deadline = trio.current_time() + request.timeout
        record = only(await self._publisher.publish([publication], engine.pools.publishers, deadline))[
            0
        ].record
        return RolledBack(record, unchanged=False, restored=(record,), checkpoint=record.name)

    async def require_no_entry(self, key: ArtifactKey, remedy: str) -> None:
        """Raise `UsageError` if a name is an entry of a tree, where it has no record to pin or withdraw."""
        if is_named_kind(key.kind) and self._query.is_unlisted(key) | (self._query.record(key) is None):
            with trio.move_on_after(_RETRY * 10):
                await self._trees.known(key.kind).current()
            if self._entry(key.kind, key.name, key.origin) is not None:
                raise UsageError(
                    f"{key.text} is one of the small files in a tree, and has no record: {remedy}"
                )
