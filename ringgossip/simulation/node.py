"""One simulated machine: the driver of one `PeerCore`.

It feeds inputs to the core one at a time, performs the resulting effects on the simulated network, links and
disk, and feeds the results back. A pause or a slow CPU only delays inputs; nothing is lost except datagrams
that overflow the socket buffer. Disk effects are delegated to `DiskEffects`.
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from ringgossip.content.record import Record
from ringgossip.errors import PeerMisbehaved
from ringgossip.events import Event
from ringgossip.identity import Address, PeerId
from ringgossip.identity.certificate import NodeCertificate, expired
from ringgossip.protocol.core import (
    DATAGRAM,
    AcceptBody,
    Answered,
    ChangeKeys,
    CloseLink,
    Dial,
    DialBack,
    DiscardBody,
    DrainAnswered,
    Effect,
    Emit,
    KeyStep,
    LinkId,
    Published,
    PublishRefused,
    Send,
    SendChunk,
    SendPages,
    Stop,
    SyncAnswered,
    UseBucket,
)
from ringgossip.protocol.peer import PeerCore
from ringgossip.simulation.bucket import BucketJobs, SimulatedBucket
from ringgossip.simulation.disk import Disk
from ringgossip.simulation.disk_effects import DISK_EFFECTS, Bodies, Change, DiskEffects
from ringgossip.simulation.kernel import ALARM, EVENT, OTHER, STREAM, Clock, Kernel
from ringgossip.simulation.kernel import DATAGRAM as DATAGRAM_EVENT
from ringgossip.simulation.net.links import Body, BrokenLimit, LinkEnd, Links, Packet, Presence, Wire
from ringgossip.simulation.net.network import Network
from ringgossip.simulation.signer import FakeSigner
from ringgossip.wire.codec import UnknownMessage, decode
from ringgossip.wire.messages import TAGS, DialMe, Message

_SOCKET_BUFFER = 256  # datagrams buffered while a process is paused: about 200 KiB, the Linux default
_MAX_CAPTURED = 64  # packets that a Byzantine peer keeps for replay
_MAX_WAKES_PER_INSTANT = 10_000  # more wake-ups than this at one instant indicate a busy loop
_CALENDAR_INTERVAL = 30.0  # seconds between wall clock readings


class BusyLoop(AssertionError):
    """A peer keeps requesting wake-ups at the same instant: a busy loop."""


class Observer(Protocol):
    """Hooks through which the checks observe nodes."""

    def after_step(self, node: Node, effects: Sequence[Effect]) -> None:
        """Inspect the effects of one input."""

    def before(self, node: Node, effect: Change) -> None:
        """Inspect an effect that is about to add a copy to a disk, remove one, or announce a record."""


@dataclass(slots=True)
class Shared:
    """State shared by all nodes of a world."""

    kernel: Kernel
    network: Network
    links: Links
    wire: Wire
    cluster: str
    checks: Observer | None = None
    lies: bool = False  # A Byzantine peer exists, so malformed messages are expected.
    published: Callable[[Node, Published | PublishRefused], None] = lambda node, answer: None
    check_copy: Callable[[Node, Record, str], str] = lambda node, record, location: "nothing is there"
    bucket: SimulatedBucket = field(init=False)

    def __post_init__(self) -> None:
        self.bucket = SimulatedBucket(lambda: self.kernel.now)


class Node:
    """One simulated machine and the peer process that runs on it."""

    # With this many attributes, an instance dict slows down every simulated event.
    __slots__ = (
        "_booted_at", "_current", "_datagrams_waiting", "_free_at", "_inbox", "_ran", "_wakes", "_woken_at",
        "adds_fields", "answers", "awaited", "bodies", "bucket_jobs", "catching", "caught", "clock", "core",
        "disk", "disk_effects", "ended_keys", "events", "home", "index", "is_leaving", "kernel", "keys",
        "name", "paused", "presence", "retired", "service", "shared", "signer", "stranger",
    )  # fmt: skip

    def __init__(self, index: int, address: Address, signer: FakeSigner, disk: Disk, shared: Shared) -> None:
        self.index = index
        self.home = address
        self.signer = signer
        self.name = signer.certificate.name
        self.disk = disk
        self.shared = shared
        self.kernel = shared.kernel
        self.core: PeerCore | None = None
        self.presence = Presence.REFUSING
        self.paused = False
        self.is_leaving = False
        self.service = 0.0  # seconds that each input takes
        self.stranger = False
        self.retired = False  # The authority has revoked its credentials.
        self.keys = [shared.cluster]  # Gossip keys, the active one first.
        self.ended_keys: list[str] = []  # Old keys: rejected for datagrams, still accepted for links.
        self.adds_fields = False  # It runs a newer release, whose messages are longer.
        self.catching = False
        self.caught: list[Packet] = []  # packets that a Byzantine peer may replay
        self.clock = Clock(self.kernel)
        self.events: list[tuple[float, Event]] = []
        self.answers: dict[int, Any] = {}
        self.awaited: dict[int, Callable[[Any], None]] = {}  # by ticket: what to call with the answer
        self._inbox: deque[tuple[Callable[..., list[Effect]], tuple[Any, ...]]] = deque()
        self._datagrams_waiting = 0
        self._free_at = 0.0
        self._booted_at = self._ran = 0.0
        self._wakes = 0
        self._woken_at = -1.0
        self._current: dict[PeerId, list[LinkEnd]] = {}
        self.disk_effects = DiskEffects(
            index,
            self.kernel,
            disk,
            signer,
            core=self._running,
            give=self.give,
            before=self._before,
            check_copy=lambda effect: shared.check_copy(self, effect.record, effect.place),
        )
        self.bodies = Bodies(self.disk_effects, shared.links, self._current, self._running)

    def __repr__(self) -> str:
        return f"Node({self.name})"  # Omit the memory address, so that traces can be compared.

    @property
    def certificate(self) -> NodeCertificate:
        return self.signer.certificate

    @property
    def running(self) -> bool:
        """Whether a peer runs here, paused or not."""
        return self.core is not None

    @property
    def seconds_run(self) -> float:
        """Total seconds that the peer has run, across restarts."""
        return self._ran + (0.0 if self.core is None else self.kernel.now - self._booted_at)

    def _running(self) -> PeerCore:
        assert self.core is not None
        return self.core

    # --- lifecycle --------------------------------------------------------------------------------

    def boot(self, make_core: Callable[[float], PeerCore]) -> None:
        """Start the peer. `make_core` receives the node's current time."""
        self.kernel.reboot(self.index, self._alarm)
        self.presence = Presence.RUNNING
        self.paused = False
        self.is_leaving = False
        self._forget_process()
        self._booted_at = self.kernel.now
        self.core = make_core(self.clock())
        self.bucket_jobs = BucketJobs(self.shared.bucket, self.disk_effects, self.core)
        self.shared.network.listen(self.index, self._datagram)
        self._step(OTHER, 1, self.core.start)

    def halt(self, presence: Presence) -> None:
        """Kill the process at once, without a leave announcement."""
        self.presence = presence
        self._ran = self.seconds_run
        self.core = None
        self.shared.network.listen(self.index, None)
        self.shared.links.drop_all(self, silently=presence is Presence.SILENT)
        self.kernel.reboot(self.index, None)
        self._forget_process()

    def _forget_process(self) -> None:
        self._inbox.clear()
        self.awaited.clear()
        self._datagrams_waiting = 0
        self._free_at = 0.0
        self._current.clear()
        self.bodies.forget_all()
        self.disk_effects.forget()

    def pause(self) -> None:
        """Suspend the process; inputs queue up."""
        self.paused = True

    def resume(self) -> None:
        """Resume the process and deliver the queued inputs."""
        if self.paused:
            self.paused = False
            self._drain()

    def clock_changed(self) -> None:
        """Reschedule the wake-up, because the node's deadline now maps to a different world time."""
        if self.core is not None:
            self.kernel.set_alarm(self.index, self.clock.in_world_time(self.core.next_wakeup()))

    def follow_calendar(self) -> None:
        """Feed the wall clock to the core, now and periodically; reset links with expired certificates."""
        if self.core is None:
            return
        kernel, links, wall = self.kernel, self.shared.links, self.clock.wall()
        for end in list(links.ends[self.index].values()):
            if end.peer is not None and self._has_expired(end.peer):
                links.reset(end)
        self.give(OTHER, 3, self.core.clock_read, wall)
        when = kernel.now + _CALENDAR_INTERVAL
        kernel.at(when, self.index, kernel.boot(self.index), self.follow_calendar)

    # --- inputs ---------------------------------------------------------------------------

    def give(self, kind: int, detail: int, method: Callable[..., list[Effect]], *arguments: Any) -> None:
        """Deliver an input to the core, or queue it if the process is paused or busy."""
        if self.core is None:
            return
        if self.paused or self._inbox or self._free_at > self.kernel.now:
            self._inbox.append((method, (kind, detail, *arguments)))
            if not self.paused and len(self._inbox) == 1:
                self.kernel.at(self._free_at, self.index, self.kernel.boot(self.index), self._drain)
            return
        self._step(kind, detail, method, *arguments)

    def _drain(self) -> None:
        while self._inbox and not self.paused and self.core is not None:
            if self._free_at > self.kernel.now:
                self.kernel.at(self._free_at, self.index, self.kernel.boot(self.index), self._drain)
                return
            method, (kind, detail, *arguments) = self._inbox.popleft()
            if kind == DATAGRAM_EVENT:
                self._datagrams_waiting -= 1
            self._step(kind, detail, method, *arguments)

    def _step(self, kind: int, detail: int, method: Callable[..., list[Effect]], *arguments: Any) -> None:
        clock, kernel = self.clock, self.kernel
        effects = method(*arguments, clock() if clock.off else kernel.now)
        if kernel.trace is not None:
            kernel.trace_input(self.index, kind, method.__name__, arguments, effects)
        self._perform(kind, detail, effects)

    def _perform(self, kind: int, detail: int, effects: list[Effect]) -> None:
        """Perform the effects of an input, and schedule the next wake-up."""
        core, kernel = self.core, self.kernel
        assert core is not None
        if self.service:
            self._free_at = kernel.now + self.service
        kernel.note(self.index, kind, detail << 16 | len(effects))
        for effect in effects:
            if type(effect) is Send:
                self._send(effect)
                continue
            PERFORM[type(effect)](self, effect)
            if self.core is not core:
                return
        due = core.next_wakeup()
        if self.clock.off:
            due = self.clock.in_world_time(due)
        if due != kernel.wanted[self.index]:
            kernel.set_alarm(self.index, due)
        checks = self.shared.checks
        if checks is not None and effects:
            checks.after_step(self, effects)

    def _alarm(self) -> None:
        core = self.core
        if core is None:
            return
        now = self.kernel.now
        if self.clock.off:
            self.clock.round_up_to(core.next_wakeup())
        self._wakes = self._wakes + 1 if now == self._woken_at else 0
        self._woken_at = now
        if self._wakes > _MAX_WAKES_PER_INSTANT:
            raise BusyLoop(f"{self.name} is in a busy loop of wake-ups at {now}")
        if self.paused or self._inbox or self._free_at > now or self.kernel.trace is not None:
            self.give(ALARM, 0, core.wake)
        else:
            self._perform(ALARM, 0, core.wake(self.clock() if self.clock.off else now))

    # --- network inputs ---------------------------------------------------------------------------

    def _datagram(self, packet: Packet, source: Address, damaged: bool) -> None:
        core, kernel = self.core, self.kernel
        assert core is not None
        sender, key, carried, tag = packet
        must_wait = self.paused or self._inbox or self._free_at > kernel.now
        if must_wait:
            if self._datagrams_waiting >= _SOCKET_BUFFER:
                return
            self._datagrams_waiting += 1
        if self.catching:
            self.caught = [*self.caught[1 - _MAX_CAPTURED :], packet]
        if key in self.ended_keys and not damaged:
            carried, tag = DialMe(), TAGS[DialMe]
        elif damaged or key not in self.keys:
            reason = "its packet does not open"
            self.give(DATAGRAM_EVENT, 0, core.packet_refused, str(source), reason)
            return
        message = self._open(carried, sender)
        if message is None:
            return
        if must_wait or kernel.trace is not None or self.clock.off:
            self.give(DATAGRAM_EVENT, tag, core.receive, message, sender, source)
            return
        # Fast path for nearly all datagrams; equivalent to `_step`.
        self._perform(DATAGRAM_EVENT, tag, core.receive(message, sender, source, kernel.now))

    def _open(self, carried: Any, sender: PeerId) -> Message | None:
        message = carried
        try:
            # Byzantine peers send raw bytes even on the `sized` wire.
            if type(carried) is bytes:
                message = decode(carried)
        except PeerMisbehaved as error:
            if not self.shared.lies:
                raise BrokenLimit(str(error)) from error
            assert self.core is not None
            self.give(OTHER, 2, self.core.misbehaved, sender, str(error))
            return None
        return None if type(message) is UnknownMessage else message

    def judge(self, certificate: NodeCertificate) -> str | None:
        """Return why the handshake rejects this certificate, or None if it is valid."""
        try:
            self.signer.read_certificate(certificate.der)
        except PeerMisbehaved as error:
            return str(error)
        return "its certificate has expired" if self._has_expired(certificate) else None

    def _has_expired(self, certificate: NodeCertificate) -> bool:
        if certificate.grant is not None and self.core is not None:
            certificate = self.core.query.extended(certificate)
        return expired(certificate, self.clock.wall())

    def link_refused(self, address: Address, reason: str) -> None:
        if self.core is not None:
            self.give(STREAM, 1, self.core.packet_refused, str(address), reason)

    def keys_refused(self, address: Address, name: str) -> None:
        if self.core is not None:
            reason = f"{name!r} accepts none of our gossip keys"
            self.give(STREAM, 8, self.core.keys_refused, str(address), name, reason)

    def on_dial_failed(self, address: Address, expected: PeerId | None, reason: str) -> None:
        if self.core is not None:
            self.give(STREAM, 2, self.core.dial_failed, address, expected, reason)

    def on_link_opened(self, end: LinkEnd, address: Address, dialled: bool) -> None:
        if self.core is None or end.peer is None:
            return
        self.give(STREAM, 3, self._opened, end, address, dialled)

    def _opened(self, end: LinkEnd, address: Address, dialled: bool, now: float) -> list[Effect]:
        core, peer = self.core, end.peer
        assert core is not None and peer is not None
        if not end.open:
            return []
        self._current.setdefault(peer.peer_id, []).append(end)
        effects = core.link_opened(LinkId(end.number), peer.peer_id, peer, address, dialled, now)
        core.link_measured(peer.peer_id, end.out.rtt(), now)
        return effects

    def backlog(self, end: LinkEnd) -> int:
        """Return how many bytes the remote peer has requested that are not sent yet."""
        return 0 if self.core is None or end.peer is None else self.core.query.backlog(end.peer.peer_id)

    def on_link_message(self, end: LinkEnd, carried: Any, size: int) -> None:
        if self.core is None or end.peer is None:
            return
        peer = end.peer.peer_id
        message = self._open(carried, peer)
        if message is None:
            return
        kernel, detail = self.kernel, TAGS.get(type(message), 0) << 16
        must_wait = self.paused or self._inbox or self._free_at > kernel.now
        if must_wait or kernel.trace is not None or self.clock.off or end not in self._current.get(peer, ()):
            self.give(STREAM, detail, self._heard, end, peer, message)
            return
        # Fast path for nearly all messages; equivalent to `_step`.
        self._perform(STREAM, detail, self.core.receive(message, peer, LinkId(end.number), kernel.now))

    def _heard(self, end: LinkEnd, peer: PeerId, message: Message, now: float) -> list[Effect]:
        if not self.uses(peer, end):
            return []  # the link closed or broke while this message was queued
        return self._running().receive(message, peer, LinkId(end.number), now)

    def on_link_broken(self, end: LinkEnd, reason: str) -> None:
        if self.core is not None and end.peer is not None:
            self.give(STREAM, 4, self._broken, end, end.peer.peer_id, reason)

    def _broken(self, end: LinkEnd, peer: PeerId, reason: str, now: float) -> list[Effect]:
        if not self.uses(peer, end):
            return []
        self._forget_link(peer, end)
        return self._running().link_broken(LinkId(end.number), reason, now)

    def uses(self, peer: PeerId, end: LinkEnd) -> bool:
        """Return whether the core considers this link open."""
        return end in self._current.get(peer, ())

    def _forget_link(self, peer: PeerId, end: LinkEnd) -> None:
        ends = self._current[peer]
        ends.remove(end)
        if not ends:
            del self._current[peer]
        self.bodies.forget(end)

    def link_to(self, peer: PeerId) -> LinkEnd | None:
        """Return the most recently opened link to a peer that is still open."""
        ends = self._current.get(peer)
        return ends[-1] if ends else None

    def on_body_first(self, end: LinkEnd, body: Body) -> None:
        if self.core is not None and end.peer is not None:
            self.give(STREAM, 5, self.bodies.begins, end, end.peer.peer_id, body)

    def on_body_last(self, end: LinkEnd, body: Body) -> None:
        if self.core is not None and end.peer is not None:
            self.give(STREAM, 6, self.bodies.ends, end, end.peer.peer_id, body)

    def on_body_sent(self, end: LinkEnd, body: Body) -> None:
        if self.core is not None and end.peer is not None:
            self.give(STREAM, 7, self.bodies.sent, end.peer.peer_id, body)

    # --- effects on the network ------------------------------------------------------------------

    def _dial_back(self, effect: DialBack) -> None:
        """Perform a dial-back. It succeeds if the node at the address is reachable and accepts links."""
        network, kernel = self.shared.network, self.kernel
        target = network.owner_at.get(effect.address, -1)
        found = target >= 0 and network.accepts[target] and network.reachable(self.index, target)
        delay = 2 * network.stream_delay(self.index, target) if found else self.shared.links.dial_timeout
        kernel.at(kernel.now + delay, self.index, kernel.boot(self.index), self._dialled_back, effect, found)

    def _dialled_back(self, effect: DialBack, found: bool) -> None:
        if self.core is not None:
            reason = "" if found else "nobody answers"
            result = (effect.peer, effect.request, reason, int(self.clock.wall()))
            self.give(STREAM, 9, self.core.dialled_back, *result)

    def _close_link(self, effect: CloseLink) -> None:
        for peer, ends in self._current.items():
            for end in ends:
                if end.number == effect.link:
                    self._forget_link(peer, end)
                    self.shared.links.close(end)
                    return

    def _send(self, effect: Send) -> None:
        shared, (to, message, lane) = self.shared, effect
        if lane is DATAGRAM:
            assert isinstance(to, Address), "a datagram goes to an address"
            carried, size = shared.wire.datagram(message, self.adds_fields)
            packet = (self.signer.certificate.peer_id, self.keys[0], carried, TAGS[type(message)])
            shared.network.send(self.index, to, packet, size)
            return
        assert not isinstance(to, Address), "a link message goes to a peer"
        end = self.link_to(to)
        if end is not None:
            carried, size = shared.wire.frame(message, self.adds_fields)
            shared.links.send(end, carried, size)

    def sealed(self, carried: Any, tag: int, sender: PeerId) -> Packet:
        """Return a packet sealed with our gossip key. Only a Byzantine peer passes another `sender`."""
        return sender, self.keys[0], carried, tag

    def _change_keys(self, effect: ChangeKeys) -> None:
        key = self.signer.read_key_order(effect.order).key.hex()
        others = [each for each in self.keys if each != key]
        self.keys = [*others, key] if effect.step is KeyStep.OPEN else [key, *others]
        if effect.step is KeyStep.END:
            self.keys, self.ended_keys = [key], [*self.ended_keys, *others]
        self.disk.keys = (effect.order, effect.step)

    def _emit(self, effect: Emit) -> None:
        self.events.append((self.kernel.now, effect.event))
        self.kernel.note(self.index, EVENT, 0, repr(effect.event))

    def _stop(self, effect: Stop) -> None:
        self.halt(Presence.REFUSING)

    def _publication(self, effect: Published | PublishRefused) -> None:
        self.shared.published(self, effect)
        self._pass_on(effect.ticket, effect)

    def _answered(self, effect: SyncAnswered | DrainAnswered | Answered) -> None:
        self.answers[effect.ticket] = effect.result if isinstance(effect, Answered) else effect.report
        self._pass_on(effect.ticket, self.answers[effect.ticket])

    def _pass_on(self, ticket: int, answer: Any) -> None:
        """Schedule the ticket's callback with `answer`, to run after the effects of this input."""
        if (then := self.awaited.pop(ticket, None)) is not None:
            self.kernel.at(self.kernel.now, self.index, self.kernel.boot(self.index), then, answer)

    # --- effects on the disk ---------------------------------------------------------------------

    def _before(self, effect: Change) -> None:
        if self.shared.checks is not None:
            self.shared.checks.before(self, effect)


PERFORM: dict[type, Callable[[Node, Any], None]] = {
    Dial: lambda node, effect: node.shared.links.dial(node, effect.address, effect.peer),
    DialBack: Node._dial_back,
    CloseLink: Node._close_link,
    Send: Node._send,
    SendChunk: lambda node, effect: node.bodies.read(effect),
    AcceptBody: lambda node, effect: node.bodies.accept(effect),
    DiscardBody: lambda node, effect: None,  # A body that was not accepted is dropped when it ends.
    UseBucket: lambda node, effect: node.bucket_jobs.perform(effect),
    ChangeKeys: Node._change_keys,
    Emit: Node._emit,
    Stop: Node._stop,
    Published: Node._publication,
    PublishRefused: Node._publication,
    SyncAnswered: Node._answered,
    DrainAnswered: Node._answered,
    Answered: Node._answered,
    SendPages: lambda node, effect: node.bodies.read_pages(effect),
    **dict.fromkeys(DISK_EFFECTS, lambda node, effect: node.disk_effects.perform(effect)),
}
