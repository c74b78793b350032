"""A `Transfer` with an instant fake disk, for tests that play the role of the holders."""

from collections.abc import Container, Iterable
from random import Random
from typing import Any

from ringgossip.checkpoints.rules.copies.turns import Turns
from ringgossip.config import Bandwidth
from ringgossip.content.manifest import Manifest
from ringgossip.content.record import Record
from ringgossip.identity import Address, PeerId
from ringgossip.protocol.core import (
    Abandon,
    AcceptBody,
    BeginPartial,
    Effect,
    Finalise,
    FindPages,
    LinkId,
    Notice,
    Reserve,
    Send,
)
from ringgossip.protocol.download.pull import Pull
from ringgossip.protocol.download.transfer import Transfer
from ringgossip.protocol.links.breakers import Breakers
from ringgossip.protocol.policy.persisted_flags import PersistedFlags
from ringgossip.protocol.replicas.assignment.local_demand import LocalDemand
from ringgossip.protocol.replicas.holdings.inventory import Inventory, Versions
from ringgossip.protocol.settings import BreakerSettings, DownloadSettings, RuleSettings
from ringgossip.wire.messages import GetChunks, GetPages, Message, Page
from tests.helpers.artifacts import Origin
from tests.helpers.cores import rules_of

LINK_ID = LinkId(1)


ME = PeerId(bytes(16))
ORIGIN = PeerId(b"\xff" * 16)  # Alive but never linked: the holder of content that has no other.


class Puller:
    """Feeds inputs to a `Transfer`, performs its disk effects, and records all other effects."""

    def __init__(
        self,
        seed: int = 1,
        breakers: Breakers | None = None,
        suspected: Container[PeerId] = (),
        rate: float | None = None,
        **settings: Any,
    ) -> None:
        self.origin = Origin()
        self.now = 0.0
        self.inventory = Inventory()
        self.known: dict[bytes, list[PeerId]] = {}  # root -> peers with a complete copy
        self.on_disk: dict[bytes, int] = {}  # partial files
        self.manifests: dict[bytes, Manifest] = {}
        self.bases: dict[bytes, Manifest] = {}  # new root -> manifest of its delta base
        self.elsewhere: dict[bytes, int] = {}  # chunks that can be copied
        self.refusal: str | None = None
        self.requested: set[Record] = set()  # the versions that a caller needs exactly
        self.held_up: list[Effect] | None = None  # what a busy disk has yet to do; None: it is idle
        rng = Random(seed)
        self.rules = rules_of(ME, settings=RuleSettings(bandwidth=Bandwidth(receive_bytes_per_second=rate)))
        versions = Versions(self.inventory, is_pulled=lambda root: False)
        self.demand = LocalDemand(rules=self.rules, flags=PersistedFlags(), versions=versions)
        self.transfer = Transfer(
            settings=DownloadSettings(**settings),
            turns=Turns,
            me=ME,
            inventory=self.inventory,
            rules=self.rules,
            demand=self.demand,
            breakers=breakers or Breakers(BreakerSettings(), rng, lambda peer: peer.hex()[:2]),
            rng=rng,
            holders=lambda record: list(self.known.get(record.root) or [ORIGIN]),
            finalising=lambda record: Finalise(record, False),
            name_of=lambda peer: peer.hex()[:2],
            suspected=suspected.__contains__,
            now=self.now,
            is_requested=self.requested.__contains__,
        )
        self.log: list[Effect | Notice] = []
        self.finished: list[Record] = []

    def see(self, out: Iterable[Effect | Notice]) -> list[Effect | Notice]:
        """Perform disk effects until none remain; record and return the other effects."""
        seen: list[Effect | Notice] = []
        queue = list(out)
        while queue:
            effect = queue.pop(0)
            match effect:
                case Reserve() | BeginPartial() if self.held_up is not None:
                    self.held_up.append(effect)
                case Reserve():
                    root = effect.record.root
                    if self.refusal is not None:
                        queue += self.transfer.phases.reserve_refused(root, self.refusal, self.now)
                    else:
                        queue += self.transfer.phases.reserved(
                            root, self.manifests.get(root), self.now, self.bases.get(root)
                        )
                case FindPages():
                    queue += self.transfer.phases.pages_found(effect.root, {}, self.now)
                case BeginPartial():
                    root = effect.record.root
                    self.manifests[root] = effect.manifest
                    have = self.on_disk.setdefault(root, 0)
                    copying = self.elsewhere.pop(root, 0) & ~have
                    queue += self.transfer.phases.partial_ready(root, have, copying, self.now)
                    if copying:
                        self.on_disk[root] |= copying
                        queue += self.transfer.phases.chunks_copied(root, copying, 0, self.now)
                case Finalise():
                    self.finished.append(effect.record)
                    self.inventory.add(effect.record)
                    queue += self.transfer.phases.finalised(effect.record, self.now)
                case Abandon() if not effect.keep:
                    self.on_disk.pop(effect.root, None)
                    seen.append(effect)
                case _:
                    seen.append(effect)
        if any(isinstance(effect, Send) and isinstance(effect.message, GetChunks) for effect in seen):
            # Arriving bytes count towards the in-flight limit. Only a lone chunk may exceed it.
            scheduler = self.transfer.scheduler
            alone = sum(source.chunks for source in scheduler.sources.values()) == 1
            assert alone or scheduler.bytes_in_flight() <= self.transfer._settings.in_flight
        self.log += seen
        return seen

    # --- inputs -----------------------------------------------------------------------------------

    def catch_up(self) -> None:
        """Let a busy disk finish the work that it has, and become idle."""
        effects, self.held_up = self.held_up or [], None
        self.see(effects)

    def link(self, *peers: PeerId) -> None:
        for peer in peers:
            self.see(self.transfer.link_opened(peer, self.now))

    def want(self, record: Record, *holders: PeerId) -> None:
        self.known.setdefault(record.root, []).extend(holders)
        self.see(self.transfer.want(record, self.now))

    def hear(self, peer: PeerId, message: Message) -> list[Effect | Notice]:
        return self.see(self.transfer.replies.receive(message, peer, LINK_ID, self.now))

    def wake(self, now: float) -> list[Effect | Notice]:
        """Advance time, waking at every deadline; fail on a busy loop."""
        seen: list[Effect | Notice] = []
        for _ in range(10_000):
            due = self.transfer.next_wakeup()
            if due > now:
                self.now = now
                return seen
            self.now = max(self.now, due)
            seen += self.see(self.transfer.wake(self.now))
        raise AssertionError(f"it wakes again and again at {self.now}")

    def deliver(self, peer: PeerId, request: int, index: int) -> bool:
        """Deliver a chunk body; return whether it was accepted and stored."""
        pull = self.pull
        out = self.see(self.transfer.bodies.body_arrives(peer, request, index, pull.length(index), self.now))
        if not (out and isinstance(out[0], AcceptBody)):
            return False
        accepted = out[0]
        self.on_disk[pull.root] |= 1 << index
        stored = (peer, request, pull.root, index, accepted.length)
        self.see(self.transfer.bodies.chunk_stored(*stored, self.now))
        return True

    def give_pages(self, manifest: Manifest) -> None:
        """Answer all pending requests for manifest pages, and the requests that follow from them."""
        while True:
            question = next((s for s in self.sent(GetPages)), None)
            if question is None:
                return
            self.log.remove(question)
            message = question.message
            assert isinstance(message, GetPages)
            assert not isinstance(question.to, Address)
            for level, index in zip(message.levels, message.indices, strict=True):
                page = Page(message.request, message.root, level, index, manifest.page(level, index))
                self.hear(question.to, page)

    # --- inspection -------------------------------------------------------------------------------

    @property
    def pull(self) -> Pull:
        return self.transfer.pulls()[0]

    def sent(self, kind: type[Message]) -> list[Send]:
        sends = [effect for effect in self.log if isinstance(effect, Send)]
        return [send for send in sends if isinstance(send.message, kind)]

    def asked(self) -> list[tuple[PeerId, int, int]]:
        """Every (peer, request, chunk) asked for until now."""
        found = []
        for send in self.sent(GetChunks):
            assert isinstance(send.message, GetChunks)
            for index in send.message.indices:
                found.append((send.to, send.message.request, index))
        return found  # type: ignore[return-value]

    def asked_of(self, peer: PeerId) -> list[int]:
        return [index for other, _, index in self.asked() if other == peer]

    def check(self) -> None:
        """Assert that the scheduler's and the downloads' bookkeeping agree."""
        total = 0
        for source in self.transfer.scheduler.sources.values():
            assert source.outstanding == sum(
                sum(pending.waiting.values()) for pending in source.requests.values()
            )
            assert source.chunks == sum(len(pending.waiting) for pending in source.requests.values())
            # A late chunk counts again once it starts to arrive, so it may exceed the limit.
            arriving = (
                pending.waiting.get(index, 0)
                for pending in source.requests.values()
                for index in pending.begun
            )
            total += source.outstanding - sum(arriving)
        assert total <= self.transfer._settings.in_flight
        for pull in self.transfer.pulls():
            if not pull.verified:
                continue
            waiting: dict[int, int] = {}
            for source in self.transfer.scheduler.sources.values():
                for pending in source.requests.values():
                    if pending.root == pull.root and not pending.pages:
                        for index in pending.waiting:
                            waiting[index] = waiting.get(index, 0) + 1
            assert waiting == pull.asked
            parts = [pull.have.as_int(), pull.copying, pull.needed, sum(1 << index for index in pull.asked)]
            assert sum(parts) == (1 << pull.count) - 1 == parts[0] | parts[1] | parts[2] | parts[3]


def pulling(manifest: Manifest, *holders: PeerId, **settings: float) -> tuple[Puller, Record]:
    """Return a puller that has the manifest and is downloading from these complete holders."""
    puller = Puller(1, **settings)
    record = puller.origin.record(manifest)
    puller.manifests[record.root] = manifest
    puller.link(*holders)
    puller.want(record, *holders)
    return puller, record
