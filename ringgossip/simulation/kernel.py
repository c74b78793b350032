"""The simulation kernel: an event queue in virtual time, seeded randomness, and per-machine clocks.

Rules that keep this package deterministic: every event is a plain tuple in one queue; no code reads a real
clock or iterates over a set; only `random()` and `getrandbits()` are used, because their output is stable
across Python versions.

Each source of randomness has its own generator, derived from the master seed and a hash of its labels.
Removing one fault from a plan therefore does not change the other draws, so a failing plan can be shrunk.
"""

import gc
import hashlib
import struct
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from heapq import heapify, heappop, heappush
from random import Random
from typing import Any

NEVER = float("inf")

ANY_BOOT = -1  # For events that survive a restart of their owner, such as a packet in flight.
NOBODY = 0xFFFFFFFF  # The owner of events that belong to no peer.

# Kinds of events, for the run's hash and its trace.
ALARM, DATAGRAM, STREAM, DISK, FAULT, VERB, EVENT, OTHER = range(8)
KIND_NAMES = ("alarm", "datagram", "stream", "disk", "fault", "verb", "told", "other")

# A calendar queue (Brown 1988, "Calendar queues: a fast O(1) priority queue"): events are sorted only when
# their bucket ("day") comes up, because a heap of thousands costs a cache miss per level.
_DAYS_PER_SECOND = 64  # Buckets per second. A power of two, so that bucket boundaries are exact floats.

_ENTRY = "dIBq"
_ENTRIES = 512  # log entries packed and hashed per batch
_PACK_ALL = struct.Struct("<" + _ENTRIES * _ENTRY).pack

_GC_THRESHOLDS = (50_000, 20, 20)  # GC thresholds: a world's objects are long-lived and form few cycles

Action = Callable[..., object]
TraceLine = tuple[float, int, int, int, str]
# A queued event: (time, tie-breaking order, owner, owner's boot number, action, arguments).
Queued = tuple[float, int, int, int, Action, tuple[Any, ...]]


def derive(seed: int, *labels: object) -> int:
    """Return 128 bits that depend on the seed and on every label, in order."""
    text = "\x1f".join([str(seed), *(str(label) for label in labels)])
    return int.from_bytes(hashlib.blake2b(text.encode(), digest_size=16).digest(), "big")


@contextmanager
def reduced_gc() -> Iterator[None]:
    """Collect garbage less often than Python's default while the block runs."""
    usual = gc.get_threshold()
    gc.set_threshold(*_GC_THRESHOLDS)
    try:
        yield
    finally:
        gc.set_threshold(*usual)


class Trace(list[TraceLine]):
    """A trace of all events in a run. Subclasses filter it."""

    def wants(self, when: float, owner: int, kind: int) -> bool:
        """Return whether such an event may be kept; if not, the costly formatting is skipped."""
        return True


class Kernel:
    """Virtual time and its event queue."""

    __slots__ = (
        "_alarms", "_boots", "_days", "_far", "_hash", "_horizon", "_near", "_order", "_pending", "_shuffle",
        "events", "log", "now", "say", "seed", "trace", "wanted",
    )  # fmt: skip

    def __init__(self, seed: int, *, shuffle: bool = False, trace: list[TraceLine] | None = None) -> None:
        """Start at time 0. With `shuffle`, simultaneous events run in a seeded random order."""
        self.seed = seed
        self.now = 0.0
        self.events = 0
        self.trace = trace
        self.say: Callable[[Any], str] = repr  # formats a value for the trace
        self._near: list[Queued] = []  # A heap of the events that are due before the time `_horizon`.
        self._horizon = 0.0
        self._far: dict[int, list[Queued]] = {}  # Later events, unsorted, by calendar queue bucket ("day").
        self._days: list[int] = []  # A heap of the bucket numbers in `_far`.
        self._order = 0
        self._shuffle = Random(derive(seed, "shuffle")) if shuffle else None
        self._hash = hashlib.blake2b(digest_size=16)
        self.log: list[float] = []  # entries from `note` that are not hashed yet, four values each
        self._boots: list[int] = []
        self._alarms: list[Action | None] = []
        self.wanted: list[float] = []  # each owner's latest requested wake-up time
        self._pending: list[float] = []  # time of each owner's queued alarm event

    def generator(self, *labels: object) -> Random:
        """Return a random generator for these labels. The same labels give the same sequence."""
        return Random(derive(self.seed, *labels))

    # --- event owners -----------------------------------------------------------------------------

    def add_owner(self) -> int:
        """Register a peer and return its index."""
        self._boots.append(0)
        self._alarms.append(None)
        self.wanted.append(NEVER)
        self._pending.append(NEVER)
        return len(self._boots) - 1

    def reboot(self, owner: int, alarm: Action | None) -> int:
        """Start a new boot of `owner`, cancelling its queued events. `alarm` is None if it is down."""
        self._boots[owner] += 1
        self._alarms[owner] = alarm
        self.wanted[owner] = self._pending[owner] = NEVER
        return self._boots[owner]

    def boot(self, owner: int) -> int:
        """Return the number of this owner's current boot."""
        return self._boots[owner]

    # --- scheduling -------------------------------------------------------------------------------

    def at(self, when: float, owner: int, boot: int, action: Action, *arguments: Any) -> None:
        """Call `action(*arguments)` at `when` if `owner` is then still in `boot` (or `ANY_BOOT`)."""
        self.queue(when, owner, boot, action, arguments)

    def queue(self, when: float, owner: int, boot: int, action: Action, arguments: tuple[Any, ...]) -> None:
        """Like `at`, with the arguments as a tuple."""
        self._order += 1
        order = self._order
        if self._shuffle is not None:
            order |= self._shuffle.getrandbits(32) << 48
        if when < self.now:
            when = self.now
        if when < self._horizon:
            heappush(self._near, (when, order, owner, boot, action, arguments))
            return
        at = when * _DAYS_PER_SECOND
        if at == NEVER:
            return
        day = int(at)
        events = self._far.get(day)
        if events is None:
            self._far[day] = [(when, order, owner, boot, action, arguments)]
            heappush(self._days, day)
        else:
            events.append((when, order, owner, boot, action, arguments))

    def _next_day(self) -> bool:
        """Move the next calendar queue bucket ("day") into the heap. Return False if there is none."""
        if not self._days:
            return False
        day = heappop(self._days)
        self._near = self._far.pop(day)
        heapify(self._near)
        self._horizon = (day + 1) / _DAYS_PER_SECOND
        return True

    def after(self, delay: float, action: Action, *arguments: Any) -> None:
        """Call an action that belongs to no peer after `delay` seconds."""
        self.at(self.now + delay, NOBODY, ANY_BOOT, action, *arguments)

    def set_alarm(self, owner: int, when: float) -> None:
        """Wake `owner` at `when`; a later call replaces an earlier one."""
        self.wanted[owner] = when
        if when < self._pending[owner]:
            self._pending[owner] = when
            self.queue(when, owner, self._boots[owner], self._ring, (owner, when))

    def _ring(self, owner: int, when: float) -> None:
        pending = self._pending
        if pending[owner] != when:
            return  # This alarm event is stale: an earlier alarm has replaced it.
        wanted = self.wanted[owner]
        if wanted > when and wanted > self.now:
            # The alarm was postponed meanwhile, as happens after every acked probe.
            pending[owner] = wanted
            if wanted != NEVER:
                self.queue(wanted, owner, self._boots[owner], self._ring, (owner, wanted))
            return
        pending[owner] = self.wanted[owner] = NEVER
        alarm = self._alarms[owner]
        if alarm is not None:
            alarm()

    # --- running ----------------------------------------------------------------------------------

    def run(self, until: float) -> None:
        """Run all events that are due up to and including `until`."""
        boots = self._boots
        while self.next_time() <= until and self._near:
            near = self._near
            while near and near[0][0] <= until:
                when, _, owner, boot, action, arguments = heappop(near)
                if boot != ANY_BOOT and boots[owner] != boot:
                    continue
                self.now = when
                self.events += 1
                action(*arguments)
        if until > self.now and until != NEVER:
            self.now = until

    def next_time(self) -> float:
        """Return when the next event is due; `NEVER` if nothing is."""
        return self._near[0][0] if self._near or self._next_day() else NEVER

    # --- hashing and tracing ----------------------------------------------------------------------

    def note(self, owner: int, kind: int, detail: int = 0, text: str = "", value: object = None) -> None:
        """Add an event to the run's hash and to its trace, if any. The trace shows `value` if given."""
        log = self.log
        log += (self.now, owner, kind, detail)
        if text or len(log) >= 4 * _ENTRIES:
            self._hash_log()
            self._hash.update(text.encode())
        if self.trace is not None:
            self.trace.append((self.now, owner, kind, detail, text if value is None else self.say(value)))

    def _hash_log(self) -> None:
        log = self.log
        pack = _PACK_ALL if len(log) == 4 * _ENTRIES else struct.Struct("<" + len(log) // 4 * _ENTRY).pack
        self._hash.update(pack(*log))
        log.clear()

    def trace_input(
        self, owner: int, kind: int, method: str, arguments: Sequence[Any], effects: Sequence[Any]
    ) -> None:
        """Add a peer's input and the resulting effects to the trace."""
        trace, say = self.trace, self.say
        if trace is None or (isinstance(trace, Trace) and not trace.wants(self.now, owner, kind)):
            return
        said, done = ", ".join(map(say, arguments)), ", ".join(map(say, effects))
        trace.append((self.now, owner, kind, 0, f"{method.lstrip('_')}({said}) -> [{done}]"))

    @property
    def run_hash(self) -> str:
        """A hash of all events so far. Identical runs have identical hashes."""
        self._hash_log()
        return self._hash.hexdigest()


# --- the clock of one machine ---------------------------------------------------------------------

# Wall clocks start here. The value does not matter, as long as it is far from 0.
EPOCH = 1_700_000_000


class Clock:
    """One machine's clock, with an offset in seconds and a drift (0.01 runs 1 % fast)."""

    __slots__ = ("_drift", "_kernel", "_offset", "_shown", "off", "wall_offset")

    def __init__(self, kernel: Kernel) -> None:
        self._kernel = kernel
        self._shown = 0.0
        self._offset = 0.0
        self._drift = 0.0
        self.off = False  # True once a fault has skewed the clock; until then it shows simulation time.
        self.wall_offset = 0.0  # Seconds added to the wall clock only, which may therefore go backwards.

    @property
    def offset(self) -> float:
        """Seconds by which the clock is ahead."""
        return self._offset

    @offset.setter
    def offset(self, seconds: float) -> None:
        self._mark_skewed()
        self._offset = seconds

    def _mark_skewed(self) -> None:
        if not self.off:
            self.off = True
            self._shown = self._kernel.now

    def __call__(self) -> float:
        """Return the monotonic time."""
        if not self.off:
            return self._kernel.now
        now = self._kernel.now * (1.0 + self._drift) + self._offset
        if now > self._shown:
            self._shown = now
        return self._shown

    def wall(self) -> int:
        """Return the wall-clock time, in Unix seconds."""
        return EPOCH + int(self._kernel.now + self.offset + self.wall_offset)

    def set_drift(self, share: float) -> None:
        """Set the drift from now on, without a jump in time."""
        self.offset += self._kernel.now * (self._drift - share)
        self._drift = share

    def in_world_time(self, when: float) -> float:
        """Return the simulation time at which this clock will show `when`."""
        if when == NEVER or not self.off:
            return when
        return (when - self._offset) / (1.0 + self._drift)

    def round_up_to(self, due: float) -> None:
        """Advance to `due` if the gap is only a rounding error, so that the peer does not wake too early."""
        if self() < due < self._shown + 1e-6:
            self._shown = due
