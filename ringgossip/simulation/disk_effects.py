"""Perform a core's disk effects on its simulated disk, and move chunk bodies between disk and links.

Each result arrives after the simulated disk latency. If the peer crashes first, the operation has no effect
and no result arrives.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

from ringgossip._base.bit_set import full_set
from ringgossip.content.chunks import chunk_count
from ringgossip.identity import PeerId
from ringgossip.protocol import core
from ringgossip.protocol.core import LINK, AcceptBody, Effect, Published, Send, SendChunk, SendPages
from ringgossip.protocol.peer import PeerCore
from ringgossip.protocol.replicas.removal.eviction import pledge_answers
from ringgossip.protocol.upload.compression import answers_to
from ringgossip.simulation.disk import Disk
from ringgossip.simulation.kernel import DISK, Kernel
from ringgossip.simulation.net.links import Body, LinkEnd, Links
from ringgossip.simulation.signer import FakeSigner
from ringgossip.simulation.specs import are_alike
from ringgossip.wire.messages import NoChunks, Records, SharedPath

_VERIFY_SECONDS = 0.00015  # The measured time to verify one Ed25519 signature.
_READY_SECONDS = 0.0005
_COMPARE_SECONDS = 0.5  # to compare two databases; long enough for something else to happen meanwhile

# A copy comes or goes, or one of our records is on disk.
Change = core.Finalise | core.Drop | core.Evict | Published | core.PersistFlag


class DiskEffects:
    """Performs the disk effects of one peer's core."""

    def __init__(
        self,
        index: int,
        kernel: Kernel,
        disk: Disk,
        signer: FakeSigner,
        *,
        core: Callable[[], PeerCore],
        give: Callable[..., None],
        before: Callable[[Change], None],
        check_copy: Callable[[core.CheckLocation], str],
    ) -> None:
        """`core` returns the running core, and `give` delivers an input to it.

        `before` is called before a copy is added or removed, and before our own record is announced.
        `check_copy` checks another peer's file on shared
        storage, and returns why it is unusable or "".
        """
        self.disk = disk
        self._index = index
        self._kernel = kernel
        self.signer = signer
        self._core = core
        self._give = give
        self._before = before
        self._check_shared_copy = check_copy
        self._sync_due = False

    def perform(self, effect: Effect) -> None:
        """Perform one of `DISK_EFFECTS`."""
        _PERFORM[type(effect)](self, effect)

    def forget(self) -> None:
        """Forget the pending sync, because the process has died."""
        self._sync_due = False

    def later(self, seconds: float, method: Callable[..., list[Effect]], *arguments: Any) -> None:
        """Deliver a result to the core after `seconds`, unless the peer has crashed by then."""
        kernel = self._kernel
        boot = kernel.boot(self._index)
        kernel.at(kernel.now + seconds, self._index, boot, self._give, DISK, 0, method, *arguments)

    def sync_soon(self) -> None:
        """Schedule a batched sync, unless one is pending."""
        if not self._sync_due:
            self._sync_due = True
            when = self._kernel.now + self.disk.times.sync_interval
            self._kernel.at(when, self._index, self._kernel.boot(self._index), self._sync)

    def _sync(self) -> None:
        self._sync_due = False
        if self.disk.write_error is None:
            self.disk.sync()

    # --- the index --------------------------------------------------------------------------

    def _verify_records(self, effect: core.VerifyRecords) -> None:
        def answer(now: float) -> list[Effect]:
            reasons = tuple(self.signer.verify_record(record, der) for record, der in effect.records)
            return self._core().records_verified(effect.batch, reasons, now)

        self.later(_VERIFY_SECONDS * len(effect.records), answer)

    def _persist(self, effect: core.Persist) -> None:
        disk, record = self.disk, effect.record
        if effect.is_received or record.store != disk.store:
            disk.put_record(record, ours=False)
            self.sync_soon()
            return

        def answer(now: float) -> list[Effect]:
            if disk.write_error is not None:
                return self._core().persist_failed(record, disk.write_error, now)
            disk.put_record(record, ours=True)
            effects = self._core().record_persisted(record, now)
            answers = (one for one in effects if isinstance(one, Published) and one.record == record)
            self._before(next(answers, Published(0, record, unchanged=False)))
            return effects

        self.later(disk.times.write + disk.times.sync, answer)

    def _archive(self, effect: core.ArchiveRecords) -> None:
        def answer(now: float) -> list[Effect]:
            if self.disk.write_error is not None:
                return self._core().records_archived(None, now)
            stored = [record for record, entry in effect.entries if self.disk.archive(record, entry)]
            self.sync_soon()
            return self._core().records_archived(stored, now)

        self.later(self.disk.times.sync, answer)

    def _send_archived(self, effect: core.SendArchived) -> None:
        def answer(now: float) -> list[Effect]:
            packed = tuple(record.packed for record in filter(None, map(self.disk.record, effect.hashes)))
            return [Send(effect.peer, Records(packed), LINK)] if packed else []

        self.later(self.disk.times.read, answer)

    def _persist_certificate(self, effect: core.PersistCertificate) -> None:
        self.disk.put_certificate(effect.certificate)
        self.sync_soon()

    def _persist_spent(self, effect: core.PersistSpent) -> None:
        self.disk.spent = effect.spent

    def _remember(self, effect: core.PersistFlag) -> None:
        self._before(effect)
        self.disk.put_flag(effect.key, effect.flag, effect.sequence)
        self.sync_soon()

    # --- partial downloads ------------------------------------------------------------------------

    def _seconds_for_index(self) -> float:
        """Return how long it takes to use the index. On a busy disk, another job's commit holds its lock."""
        return _READY_SECONDS + (self.disk.times.sync if self.disk.is_busy else 0.0)

    def _reserve(self, effect: core.Reserve) -> None:
        disk, root = self.disk, effect.record.root

        def answer(now: float) -> list[Effect]:
            refusal = disk.reserve(effect.record)
            if refusal is not None:
                return self._core().reserve_refused(root, refusal, now)
            return self._core().reserved(root, disk.manifests.get(root), now, disk.older(effect.record))

        self.later(self._seconds_for_index(), answer)

    def _find_pages(self, effect: core.FindPages) -> None:
        def answer(now: float) -> list[Effect]:
            found: dict[bytes, bytes] = {}
            for manifest in self.disk.manifests.values():
                if manifest.level_count > 1:
                    positions = manifest.pages_by_hash()
                    for _, _, hash_ in effect.pages:
                        if hash_ in positions:
                            found[hash_] = manifest.page(*positions[hash_])
            return self._core().pages_found(effect.root, found, now)

        self.later(_READY_SECONDS, answer)

    def _choose_chunks(self, effect: core.ChooseChunks) -> None:
        """A simulated folder has no listing, so it has no file to skip."""
        record = effect.record
        everything = full_set(chunk_count(record.size, record.chunk_size))
        self.later(_READY_SECONDS, lambda now: self._core().chunks_chosen(record.root, everything, now))

    def _begin_partial(self, effect: core.BeginPartial) -> None:
        disk, root = self.disk, effect.record.root

        def ready(now: float) -> list[Effect]:
            have, copying = disk.begin(effect.record, effect.manifest)
            if copying:
                each = disk.times.write + disk.times.transfer(effect.manifest.chunk_size)
                self.later(each * copying.bit_count(), copied, copying)
            return self._core().partial_ready(root, have, copying, now)

        def copied(copying: int, now: float) -> list[Effect]:
            done, failed = disk.copy(root, copying)
            self.sync_soon()
            return self._core().chunks_copied(root, done, failed, now)

        self.later(self._seconds_for_index(), ready)

    # --- complete copies --------------------------------------------------------------------------

    def _finalise(self, effect: core.Finalise) -> None:
        record = effect.record

        def answer(now: float) -> list[Effect]:
            self._before(effect)
            path, reason = self.disk.finalise(record, effect.keep_predecessor, effect.as_predecessor)
            if path is None:
                return self._core().rejected(record, reason, False, now)
            return self._core().finalised(record, path, now)

        # Three syncs: the file, its folder and the index.
        self.later(3 * self.disk.times.sync, answer)

    def _drop(self, effect: core.Drop | core.Evict) -> None:
        self._before(effect)
        disk, record = self.disk, effect.record
        if isinstance(effect, core.Drop):
            disk.keep_spare(record, ours=record.signer == self.signer.certificate.peer_id)
        elif disk.write_error is None:
            disk.sync()  # The index commits in order, so an eviction is as durable as the removal.
        disk.drop(record)

    def _check_copy(self, effect: core.CheckCopy) -> None:
        def answer(now: float) -> list[Effect]:
            intact = (effect.record.key, effect.record.sequence) in self.disk.holdings
            return self._core().copy_checked(effect.ticket, intact, now)

        self.later(_READY_SECONDS, answer)

    def _compare_games(self, effect: core.CompareGames) -> None:
        disk, record = self.disk, effect.record

        def answer(now: float) -> list[Effect]:
            if record.root not in disk.games:
                return self._core().games_compared(None, "the story gives it no `games`", now)
            intact = all((one.key, one.sequence) in disk.holdings for one in (record, *effect.others))
            missing = disk.missing_game(record, effect.others, effect.witness) if intact else None
            return self._core().games_compared(missing, "", now)

        self.later(_COMPARE_SECONDS, answer)

    def _verify_copy(self, effect: core.VerifyCopy) -> None:
        record = effect.record

        def answer(now: float) -> list[Effect]:
            return self._core().copy_verified(
                record, (record.key, record.sequence) in self.disk.holdings, now
            )

        self.later(_READY_SECONDS + self.disk.times.transfer(record.size), answer)

    def _send_pledges(self, effect: core.SendPledges) -> None:
        def answer(now: float) -> list[Effect]:
            held = [(record.key, record.sequence) in self.disk.holdings for _, record in effect.copies]
            effects = pledge_answers(effect, (there and not self.disk.unreadable for there in held))
            for (_, record), there in zip(effect.copies, held, strict=True):
                effects += [] if there else self._core().copy_lost(record, "it is gone", now)
            return effects

        self.later(_READY_SECONDS, answer)

    # --- shared storage ---------------------------------------------------------------------------

    def _send_location(self, effect: core.SendLocation) -> None:
        record = effect.record
        held = None if record is None else self.disk.holdings.get((record.key, record.sequence))
        # A shared disk has a folder for each node.
        location = "" if held is None else f"{self.signer.certificate.name}/{held.path}"
        answer: list[Effect] = [Send(effect.peer, SharedPath(effect.entry, location), LINK)]
        self.later(_READY_SECONDS, lambda now: answer)

    def _check_location(self, effect: core.CheckLocation) -> None:
        record = effect.record

        def answer(now: float) -> list[Effect]:
            reason = self._check_shared_copy(effect)
            path = None if reason else f"/shared/{effect.place}"
            return self._core().location_checked(record, path, reason, now)

        self.later(_READY_SECONDS + self.disk.times.transfer(record.size), answer)


_PERFORM: dict[type, Callable[[DiskEffects, Any], None]] = {
    core.VerifyRecords: DiskEffects._verify_records,
    core.Persist: DiskEffects._persist,
    core.ArchiveRecords: DiskEffects._archive,
    core.SendArchived: DiskEffects._send_archived,
    core.PersistCertificate: DiskEffects._persist_certificate,
    core.PersistFlag: DiskEffects._remember,
    core.PersistSpent: DiskEffects._persist_spent,
    core.Reserve: DiskEffects._reserve,
    core.FindPages: DiskEffects._find_pages,
    core.BeginPartial: DiskEffects._begin_partial,
    core.ChooseChunks: DiskEffects._choose_chunks,
    core.TakeOverPreview: lambda *_: None,  # Only shared folders make previews, and none is simulated.
    core.Abandon: lambda effects, effect: effects.disk.abandon(effect.root, effect.keep),
    core.Finalise: DiskEffects._finalise,
    core.Drop: DiskEffects._drop,
    core.Evict: DiskEffects._drop,
    core.CheckCopy: DiskEffects._check_copy,
    core.CompareGames: DiskEffects._compare_games,
    core.VerifyCopy: DiskEffects._verify_copy,
    core.SendPledges: DiskEffects._send_pledges,
    core.SendLocation: DiskEffects._send_location,
    core.CheckLocation: DiskEffects._check_location,
}
DISK_EFFECTS = tuple(_PERFORM)


# --- chunk bodies between disk and links ----------------------------------------------------------
# A requested body can be cancelled until it starts to be sent. A received body counts only if it has the hash
# that the core specified when its first piece arrived.

_Key = tuple[PeerId, int, int]  # Identifies one chunk body: (peer, request number, chunk index).
# A delta's size as a fraction of its chunk. This models 100 new games in 10,000, or 1 % of weights changed.
_DELTA_RATIO = 0.02


@dataclass(eq=False, repr=False)
class Bodies:
    """The incoming and outgoing chunk bodies of one node.

    `_ends` holds the links that the core knows; of several links to one peer, the last is used. `_core`
    returns the running core.
    """

    _store: DiskEffects
    _links: Links
    _ends: dict[PeerId, list[LinkEnd]]
    _core: Callable[[], PeerCore]

    def __post_init__(self) -> None:
        # Incoming chunk bodies that the core has accepted, each with the link that carries it.
        self._accepted: dict[_Key, tuple[AcceptBody, LinkEnd | None]] = {}
        # Outgoing chunk bodies that are not sent yet, each with its length in bytes and its link.
        self._granted: dict[_Key, tuple[int, LinkEnd | None]] = {}

    def forget_all(self) -> None:
        """Forget all transfers, because the process has died."""
        self._accepted.clear()
        self._granted.clear()

    def forget(self, end: LinkEnd) -> None:
        """Forget the transfers on a closed link. Other links to the same peer are unaffected."""
        self._accepted = {key: body for key, body in self._accepted.items() if body[1] is not end}
        self._granted = {key: body for key, body in self._granted.items() if body[1] is not end}

    def granted_to(self, peer: PeerId) -> list[int]:
        """Return the lengths of the bodies that were granted to a peer but are not sent yet."""
        return [length for key, (length, _) in self._granted.items() if key[0] == peer]

    def _link_to(self, peer: PeerId) -> LinkEnd | None:
        ends = self._ends.get(peer)
        return ends[-1] if ends else None

    # --- receiving --------------------------------------------------------------------------------

    def accept(self, effect: AcceptBody) -> None:
        """Record that the core accepts this body."""
        self._accepted[effect.peer, effect.request, effect.index] = effect, self._link_to(effect.peer)

    def begins(self, end: LinkEnd, peer: PeerId, body: Body, now: float) -> list[Effect]:
        """Handle the first piece of an incoming body."""
        if end not in self._ends.get(peer, ()):
            return []
        return self._core().body_arrives(peer, body.request, body.index, body.length, now)

    def ends(self, end: LinkEnd, peer: PeerId, body: Body, now: float) -> list[Effect]:
        """Handle the last piece of an incoming body: verify its hash, then write it."""
        accepted, _ = self._accepted.pop((peer, body.request, body.index), (None, None))
        if accepted is None or end not in self._ends.get(peer, ()):
            return []
        out: list[Effect] = []
        intact = []
        for part, came in zip(accepted.split(), replace(accepted, hash=body.hash).split(), strict=True):
            if came.hash == part.hash:
                intact.append(part)
            else:
                out += self._core().chunk_bad(
                    peer, part.request, part.root, part.index, "it has another hash", now
                )
        times = self._store.disk.times
        for part in [accepted] if body.hash == accepted.hash else intact:
            self._store.later(times.write + times.transfer(part.length), self._written, peer, part)
        return out

    def _written(self, peer: PeerId, body: AcceptBody, now: float) -> list[Effect]:
        core, indices = self._core(), [part.index for part in body.split()]
        error = next(filter(None, (self._store.disk.write(body.root, index) for index in indices)), None)
        if error is not None:
            return [
                effect
                for index in indices
                for effect in core.chunk_unstored(peer, body.request, body.root, index, error, now)
            ]
        self._store.sync_soon()
        return core.chunk_stored(peer, body.request, body.root, body.index, body.length, now)

    # --- sending ----------------------------------------------------------------------------------

    def read(self, effect: SendChunk) -> None:
        """Read a chunk and send it."""
        end = self._link_to(effect.peer)
        self._granted[effect.peer, effect.request, effect.index] = effect.length, end
        times = self._store.disk.times
        self._store.later(times.read + times.transfer(effect.length), self._was_read, effect, end)

    def _was_read(self, effect: SendChunk, end: LinkEnd | None, now: float) -> list[Effect]:
        disk, key = self._store.disk, (effect.peer, effect.request, effect.index)
        if end is None or key not in self._granted or end not in self._ends.get(effect.peer, ()):
            return []
        hashes = b""
        for index in range(effect.index, effect.index + effect.count):
            hash_ = disk.read(effect.root, index)
            damaged = (effect.root, index) in disk.damaged
            if hash_ is None:
                reason = "it cannot be read" if disk.unreadable else "it is not there"
                return self._unreadable(effect, reason, damaged, now)
            if damaged and disk.belongs_to_user(effect.root):
                return self._unreadable(effect, "the file was changed after it was published", damaged, now)
            hashes += bytes(32) if disk.false_chunks and index % 2 < 2 * disk.false_chunks else hash_
        body = Body(effect.request, effect.root, effect.index, self.length_of(effect), hashes)
        self._links.send_body(end, body)
        return []

    def _unreadable(self, effect: SendChunk, reason: str, damaged: bool, now: float) -> list[Effect]:
        del self._granted[effect.peer, effect.request, effect.index]
        core = self._core()
        effects = core.chunk_unreadable(
            effect.peer, effect.request, effect.root, effect.index, now, effect.count
        )
        for record in self._store.disk.lose_root(effect.root) if damaged else ():
            effects += core.copy_lost(record, reason, now)
        return effects

    def length_of(self, effect: SendChunk) -> int:
        """Return a chunk's size on the wire: a small delta if both sides have its base, else full size.

        New content is treated as incompressible.
        """
        if not (effect.compress and effect.base):
            return effect.length
        disk = self._store.disk
        manifest = disk.manifests.get(effect.root)
        if manifest is None or not are_alike(manifest.chunk_hash(effect.index), effect.base):
            return effect.length
        known = any(
            effect.index < older.chunk_count and older.chunk_hash(effect.index) == effect.base
            for older in disk.versions(effect.root)
        )
        return max(1, int(_DELTA_RATIO * effect.length)) if known else effect.length

    def sent(self, peer: PeerId, body: Body, now: float) -> list[Effect]:
        """Handle the last piece of a body being sent."""
        if self._granted.pop((peer, body.request, body.index), None) is None:
            return []
        return self._core().chunk_sent(peer, body.request, body.index, body.length, now)

    def read_pages(self, effect: SendPages) -> None:
        """Read pages of a manifest and send them."""
        seconds = self._store.disk.times.read * len(effect.pages)
        self._store.later(seconds, self._pages_read, effect, self._link_to(effect.peer))

    def _pages_read(self, effect: SendPages, end: LinkEnd | None, now: float) -> list[Effect]:
        if end is None or self._link_to(effect.peer) is not end:
            return []
        manifest = self._store.disk.manifests.get(effect.root)
        found = [] if manifest is None else [manifest.find_page(*position) for position in effect.pages]
        pages = [page for page in found if page is not None]
        if len(pages) < len(effect.pages):
            refusal = NoChunks(effect.request, effect.root, (), "no such page here")
            return [Send(effect.peer, refusal, LINK)]
        older: dict[bytes, bytes] = {}
        for position, base in zip(effect.pages, effect.bases, strict=False):
            for version in self._store.disk.versions(effect.root):
                if version.identity(*position) == base:
                    older[base] = version.page(*position)
        return [Send(effect.peer, page, LINK) for page in answers_to(effect, pages, older)]
