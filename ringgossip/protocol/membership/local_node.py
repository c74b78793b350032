"""The local node: its metadata, its incarnation, and clone detection.

Only this node raises its own incarnation, to refute a claim that it is not alive. If a false claim uses the
maximum incarnation, the boot number is raised instead.

Newer metadata signed with our key that we did not create comes either from a clone of this machine, or from
our own previous run if both the clock and the saved state were lost. We ping its addresses. If a clone
answers, this node stops; otherwise it takes a higher boot number. Two clones that cannot reach each other
would outbid each other forever, so a node stops when it is outbid by a nonce that it has outbid before.

Once a node has run for a while, it is established, and outbids once more than that. So a machine that boots
from an image does not stop the one that is doing the work. Between equals, the later start wins.
"""

from collections.abc import Callable

from ringgossip.events import ClonedIdentity
from ringgossip.identity import Address
from ringgossip.protocol.core import DATAGRAM, NEVER, Emit, Out, Send, Signer, Stop
from ringgossip.protocol.membership.failure_detector import LocalHealth
from ringgossip.protocol.membership.gossip import Broadcaster
from ringgossip.protocol.membership.member_table import (
    ALIVE,
    LEFT,
    MAX_INCARNATION,
    NOBODY,
    MemberEntry,
    MemberTable,
    entry_of,
)
from ringgossip.protocol.membership.node_metadata import (
    MAX_BOOT,
    MemberMetadata,
    NodeMetadata,
    fault_of,
    make_meta,
)
from ringgossip.protocol.timers import Deadlines
from ringgossip.wire.messages import Ping

_CHALLENGE_SECONDS = 1.0
_ESTABLISHED_SECONDS = 60.0  # longer than a clone needs to reach the cluster


class LocalNode:
    """This node's own entry in the member table."""

    def __init__(
        self,
        *,
        cluster: str,
        signer: Signer,
        member_table: MemberTable,
        broadcaster: Broadcaster,
        health: LocalHealth,
        deadlines: Deadlines,
        next_number: Callable[[], int],
    ) -> None:
        self._cluster = cluster
        self._signer = signer
        self._member_table = member_table
        self._broadcaster = broadcaster
        self._health = health
        self._deadlines = deadlines
        self._next_number = next_number
        self._other_meta: NodeMetadata | None = None  # newer metadata with our key that we did not create
        self._outbid: bytes | None = None  # nonce of the last `_other_meta` whose boot number we exceeded
        self._bids = 0  # how often we did
        self._established_at = NEVER
        self.dirty = False  # set when this node's state changes or a broadcast is queued

    @property
    def entry(self) -> MemberEntry:
        """This node's metadata, incarnation and state."""
        return self._broadcaster.me

    @property
    def meta(self) -> NodeMetadata:
        """This node's current metadata."""
        return self._broadcaster.me.meta

    def start(self, now: float) -> None:
        """Note when this run began."""
        self._established_at = now + _ESTABLISHED_SECONDS

    def _become(self, entry: MemberEntry, now: float) -> None:
        self._member_table.put(entry, now)
        self._broadcaster.me = entry
        self._broadcaster.changed()
        self.dirty = True

    def change_metadata(self, facts: MemberMetadata, now: float) -> None:
        """Sign and broadcast new metadata; raise `UsageError` if it is invalid or too large."""
        if facts != self.meta.facts:
            self._new_meta(facts, self.meta.boot, self.entry.incarnation, now)

    def _new_meta(self, facts: MemberMetadata, boot: int, incarnation: int, now: float) -> None:
        old = self.meta
        meta = make_meta(self._signer, self._cluster, facts, boot, old.nonce, old.version + 1)
        self._become(entry_of(meta, incarnation, ALIVE), now)
        self._broadcaster.introduce(meta, b"")

    def leave(self, now: float) -> None:
        """Mark this node as left and queue the broadcast."""
        self._become(entry_of(self.meta, self.entry.incarnation, LEFT), now)
        self._broadcaster.broadcast(self.entry, NOBODY)

    def hear(self, boot: int, incarnation: int, state: int, now: float) -> bool:
        """Refute an update that overrides our own state; return whether it was refuted."""
        me = self.entry
        if not me.is_overridden_by(boot, incarnation, state) or boot != me.meta.boot or me.state == LEFT:
            return False
        if incarnation >= MAX_INCARNATION:
            if boot >= MAX_BOOT:
                return False
            self._new_meta(me.meta.facts, boot + 1, 0, now)
        else:
            self._become(entry_of(me.meta, incarnation + 1, ALIVE), now)
            self._broadcaster.broadcast(self.entry, NOBODY)
        self._health.note(1)
        return True

    # --- clones -------------------------------------------------------------------------

    def meet(self, meta: NodeMetadata, live_at: str | None, now: float) -> Out:
        """Handle received metadata that has our key.

        `live_at` is the sender's address if the sender itself holds our key, which proves that it is a clone.
        """
        mine = self.meta
        if meta.nonce == mine.nonce or meta.age <= mine.age:
            return []
        if fault_of(meta, self._signer.certificate, self._signer, self._cluster) is not None:
            return []
        if live_at is not None:
            return self._face_clone(meta, live_at, now)
        if self._bids_against(meta) > self._extra_bids(now):
            return self._give_way(", ".join(str(address) for address in meta.facts.addresses[:2]))
        if self._other_meta is None:
            self._deadlines.set(("challenge", 0), now + _CHALLENGE_SECONDS)
        if self._other_meta is None or meta.age > self._other_meta.age:
            self._other_meta = meta
        ping = Ping(self._next_number(), meta.key, self._broadcaster.pulse, b"")
        return [Send(address, ping, DATAGRAM) for address in meta.facts.addresses[:3]]

    def answered(self, boot: int, source: Address, now: float) -> Out:
        """Handle a message sent with our key, which proves a clone if it comes with the newer boot number."""
        if self._other_meta is not None and boot == self._other_meta.boot > self.meta.boot:
            return self._face_clone(self._other_meta, str(source), now)
        return []

    def challenge_over(self, now: float) -> Out:
        """Outbid the other boot number: nothing answered, so it was our own previous run."""
        other, self._other_meta = self._other_meta, None
        if other is None or other.boot < self.meta.boot:
            return []
        return self._bid_above(other, now)

    def _face_clone(self, clone: NodeMetadata, where: str, now: float) -> Out:
        if self._bids_against(clone) >= self._extra_bids(now):
            return self._give_way(where)
        self._other_meta = None
        return self._bid_above(clone, now)

    def _bids_against(self, other: NodeMetadata) -> int:
        return self._bids if other.nonce == self._outbid else 0

    def _extra_bids(self, now: float) -> int:
        return 1 if now >= self._established_at else 0

    def _bid_above(self, other: NodeMetadata, now: float) -> Out:
        self._bids = self._bids_against(other) + 1
        self._outbid = other.nonce
        if other.boot >= MAX_BOOT:
            return [Stop("the boot numbers of this node have run out: enroll it again")]
        self._new_meta(self.meta.facts, other.boot + 1, 0, now)
        return []

    def _give_way(self, where: str) -> Out:
        self.dirty = True
        remedy = "enroll one of the two under a name of its own"
        if self._signer.certificate.grant is not None:
            remedy = "remove the folder `credentials` from the data of one of the two, and start it again"
        at = where or "an unknown address"
        reason = f"another machine runs with this node's key, at {at}: {remedy}"
        return [Emit(ClonedIdentity(where)), Stop(reason)]
