"""Read-only queries about a peer's state. The results are immutable snapshots."""

from collections.abc import Generator
from dataclasses import dataclass, replace
from heapq import nsmallest

from ringgossip._base.text import BUCKET_NAME
from ringgossip.content.record import Record
from ringgossip.content.sidecars import is_bundle, subject_of
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS
from ringgossip.protocol.context import Context
from ringgossip.protocol.links.breakers import BreakerView
from ringgossip.protocol.replicas.holdings.shared_storage import SharedStorage
from ringgossip.results import TransferView as TransferView
from ringgossip.results import UploadView as UploadView

# --- members, artifacts and transfers ---------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ArtifactView:
    """One artifact as this node knows it. `holders` are live nodes, including this one."""

    record: Record
    complete: bool
    holders: tuple[str, ...]
    unlisted: str = ""  # why it is not listed, such as withdrawn or retired
    path: str | None = None  # its location on our shared disk, if we have no copy of our own
    via: str = ""  # the member that stored the file on our shared disk
    newer_by: str = ""  # the node that published this name later, if any
    lost: bool = False  # no living member holds any version
    fallback: int = 0  # the older version that is current while no live member holds this one


@dataclass(frozen=True, slots=True)
class ReceiptView:
    """The other nodes that have confirmed a verified, synced copy of this or a later version."""

    record: Record
    holders: tuple[str, ...]


class Views:
    """Read-only queries about artifacts, receipts, breakers and transfers."""

    def __init__(self, context: Context, shared_storage: SharedStorage) -> None:
        self._me = context.membership.me
        self._name = context.name
        self._catalog = context.catalog
        self._inventory = context.inventory
        self._name_of = context.membership.name_of
        self._breakers = context.breakers
        self._replica_map = context.replica_map
        self._placement = context.placement
        self._versions = context.versions
        self._transfer = context.transfer
        self._shared_storage = shared_storage
        self._serving = context.serving

    def artifacts(self, kind: str | None = None, unlisted: bool = False) -> list[ArtifactView]:
        """Return the listed artifacts; with `unlisted`, also withdrawn, retired and expired ones."""
        records = self._catalog.with_archived(kind) if unlisted else self._catalog.listed(kind)
        return [self.artifact_view(record) for record in records]

    def is_readable_here(self, record: Record) -> bool:
        """Return whether an artifact's current version can be read here, given its newest record."""
        shown = self._shared_storage.shared_copy(record.key)
        current = self._placement.current_version(record) or record
        return self._inventory.holds(current) or (shown is not None and shown.record == current)

    def artifact_view(self, record: Record) -> ArtifactView:
        """Return one artifact with its holders."""
        complete, shown = self._inventory.holds(record), self._shared_storage.shared_copy(record.key)
        holders = set(map(self._name_of, self._placement.live_peers(self._holders(record))))
        if self._inventory.holds_whole(record):
            holders.add(self._name)
        if self._placement.bucket.has_exactly(record) and not record.withdrawn:
            holders.add(BUCKET_NAME)
        current = self._placement.current_version(record)
        view = ArtifactView(
            record,
            complete,
            tuple(sorted(holders)),
            self._catalog.unlisted(record).value,
            newer_by=self._catalog.newer_author(record),
            lost=self._placement.is_lost(record.key),
            fallback=current.sequence if current is not None and current.sequence < record.sequence else 0,
        )
        if shown is None or shown.record.sequence <= self._versions.held_sequence(record.key):
            return view
        readable = complete or shown.record == record
        return replace(view, complete=readable, path=shown.path, via=self._name_of(shown.via))

    def _holders(self, record: Record) -> list[PeerId]:
        """Return the other holders. Those of a live file may have a routine version that we do not know."""
        if KINDS[record.kind].live and self._catalog.get(record.key) == record:
            return self._replica_map.holders_of_this_or_later(record)
        return self._replica_map.holders(record)

    def receipt(self, record: Record) -> ReceiptView:
        """Return the living members that confirmed a copy of this or a later version."""
        living = self._placement.live_peers(self._placement.other_holders(record))
        holders = {self._name_of(peer) for peer in living if peer != self._me}
        if self._placement.bucket_evidence(record):
            holders.add(BUCKET_NAME)
        return ReceiptView(record, tuple(sorted(holders)))

    def breaker_views(self, now: float) -> list[tuple[str, BreakerView]]:
        """Return every route to a peer that failed and has not worked since."""
        return [(self._name_of(view.peer), view) for view in self._breakers.views(now)]

    def transfers(self) -> list[TransferView]:
        """Return the downloads in progress."""
        views = []
        for pull in self._transfer.pulls():
            sources = tuple(sorted(self._name_of(peer) for peer, chunks in pull.holders.items() if chunks))
            done, rate = pull.bytes_done(), 0.0 if pull.stall_reported else pull.meter.rate
            views.append(
                TransferView(
                    pull.record.key.text,
                    pull.record.sequence,
                    pull.phase.value,
                    (BUCKET_NAME, *sources) if pull.from_bucket else sources,
                    done,
                    pull.record.size,
                    rate,
                    pull.last_progress - pull.started_at,
                    pull.bytes_received - pull.bytes_spared,
                    pull.bytes_spared,
                    (pull.record.size - done) / rate if rate else None,
                )
            )
        return views

    def arrived(self, peer: PeerId, record: Record) -> int:
        """Return the bytes of a version that we have downloaded, or that we have sent to another `peer`."""
        if peer == self._me:
            return self._transfer.progress.bytes_done(record.key)
        return min(self._serving.sent_to(peer, record.root), record.size)

    def uploads(self, now: float) -> list[UploadView]:
        """Return the uploads in progress, one entry per receiving peer."""
        views = []
        for peer, roots, rate in self._serving.uploads(now):
            known = [found[0].key.text for root in roots if (found := self._inventory.available_chunks(root))]
            views.append(UploadView(self._name_of(peer), tuple(sorted(known)), rate))
        return sorted(views, key=lambda view: view.to)


# --- searching --------------------------------------------------------------------------------
# A catalog may hold 200,000 artifacts, and scanning them all at once would block the event loop. The search
# is therefore a generator that yields to the driver between batches.

PAGE = 50
_STEP = 1000  # records per batch; takes a few milliseconds


@dataclass(frozen=True, slots=True)
class SearchQuery:
    """A search query; empty fields match anything. `after` is the last artifact of the previous page."""

    kind: str = ""
    text: str = ""  # case-insensitive substring of `kind/origin/name`, or of the origin's host
    node: str = ""
    lacking: bool = False  # match what `node` lacks instead of what it holds
    after: str = ""
    files: bool = False  # leave out the bundles of sidecars, except those whose file is not listed
    only: bool = False  # match what `node` holds, or held when it stopped, and no other living node does


@dataclass(frozen=True, slots=True)
class SearchResults:
    """One page of results, sorted by name. `count` and `bytes` cover all matches."""

    artifacts: tuple[ArtifactView, ...]
    count: int
    bytes: int
    more: bool


class Search:
    """Paginated search of the catalog by kind, name and holder."""

    def __init__(self, context: Context, views: Views) -> None:
        self._catalog = context.catalog
        self._membership = context.membership
        self._inventory = context.inventory
        self._replica_map = context.replica_map
        self._placement = context.placement
        self._views = views

    def find(self, wanted: SearchQuery) -> Generator[None, None, SearchResults]:
        """Return one page of results, yielding between batches."""
        text = wanted.text.strip().casefold()
        members = self._membership.members()
        origins = {member.name for member in members if text in member.facts.host.casefold()}
        node = self._membership.peer_named(wanted.node) if wanted.node else None
        is_unknown = node is None or not (
            self._membership.is_live(node) or self._replica_map.knows_holdings(node)
        )

        def fits(record: Record) -> bool:
            if self._catalog.unlisted(record) or (wanted.files and self._has_file(record)):
                return False
            if text and record.origin not in origins and text not in record.key.text.casefold():
                return False
            if not wanted.node:
                return True
            # We learn no holdings of a node that stopped before our start, but what it published was there.
            has = record.origin == wanted.node if is_unknown else self._has(node, record)
            if wanted.only:
                return has and not self._is_elsewhere(node, record)
            return has is not wanted.lacking

        count = size = 0
        first: list[Record] = []
        # Take a snapshot, because the catalog may change between batches.
        records = list(self._catalog.records(wanted.kind or None))
        for start in range(0, len(records), _STEP):
            fitting = list(filter(fits, records[start : start + _STEP]))
            count += len(fitting)
            size += sum(record.size for record in fitting)
            later = [record for record in fitting if record.key.text > wanted.after]
            first = nsmallest(PAGE + 1, first + later, key=lambda record: record.key.text)
            yield
        shown = tuple(map(self._views.artifact_view, first[:PAGE]))
        return SearchResults(shown, count, size, len(first) > PAGE)

    def _has_file(self, record: Record) -> bool:
        """Return whether this is the bundle of a listed artifact."""
        if not is_bundle(record):
            return False
        file = self._catalog.get(record.key._replace(name=subject_of(record.name)))
        return file is not None and not self._catalog.unlisted(file)

    def _has(self, node: PeerId | None, record: Record) -> bool:
        if node == self._membership.me:
            return self._inventory.holds_whole(record)
        return node is not None and self._replica_map.has_copy(node, record)

    def _is_elsewhere(self, node: PeerId | None, record: Record) -> bool:
        """Return whether the bucket, or a living member other than `node`, has a version."""
        if node != self._membership.me and self._inventory.holds_whole(record):
            return True
        holders = self._placement.live_peers(self._replica_map.holders_of_this_or_later(record))
        return any(peer != node for peer in holders) or self._placement.bucket.has_exactly(record)
