"""Faults: what one is, and the schedule that begins and ends each at its time.

The faults themselves are in `builtin` and `byzantine`.
"""

import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import MISSING, dataclass, fields
from typing import Any, ClassVar, TypeVar

from ringgossip.simulation.kernel import FAULT, NOBODY, Kernel

End = Callable[[], None] | None
_T = TypeVar("_T")
_JUST = 5.0  # seconds: what a fault has done may be seen a little later

FAULTS: dict[str, type["Fault"]] = {}
"""Every class of faults, by the word that stories use for it. Defining a class adds it."""


@dataclass(frozen=True, slots=True)
class Fault:
    """The base class of all faults: plain data, so that a plan can be read, shortened and saved.

    A fault begins at `at` (seconds of the run). If it has a field `seconds`, it ends after so
    long by itself, or earlier when all faults are stopped. Peers are named by their number.

    A class of yours is used as the built-in ones are: `PowerCut` is `power_cut` in stories,
    unless `word` says otherwise.
    """

    word: ClassVar[str] = ""
    at: float

    def __init_subclass__(cls) -> None:
        cls.word = cls.__dict__.get("word") or re.sub(r"(?<=[a-z0-9])(?=[A-Z])", "_", cls.__name__).lower()
        known = FAULTS.setdefault(cls.word, cls)
        # Defined again: by `dataclass(slots=True)`, or in a notebook.
        if (known.__module__, known.__qualname__) != (cls.__module__, cls.__qualname__):
            raise TypeError(f"there is a fault {cls.word!r} already: give {cls.__qualname__} another name")
        FAULTS[cls.word] = cls

    def begin(self, world: Any) -> End:
        """Let it happen to this `World`; return what ends it, or None if it is over at once.

        Where two may concern one thing at a time, return `world.faults.overlap(...)`: the end of
        one leaves the other. `SlowDisk` in `builtin` is an example.
        """
        raise NotImplementedError

    @property
    def duration(self) -> float | None:
        """How long it lasts; None: it is over at once, or lasts until all faults are stopped."""
        return getattr(self, "seconds", None)


ONE_PEER = ("peer", "one", "other")
SOME_PEERS = ("group", "others", "peers")
"""Fields of faults that hold the number of a peer, or several."""

_MOST_NAMED = 4


def fault_text(fault: Fault, names: Sequence[str]) -> str:
    """Return a fault without its times: its word, and whom and what it concerns."""
    said = []
    for field in fields(fault):
        value = getattr(fault, field.name)
        if field.name in ("at", "seconds") or (field.default is not MISSING and value == field.default):
            continue
        if field.name in ONE_PEER:
            value = names[value]
        elif field.name in SOME_PEERS:
            more = f" and {len(value) - _MOST_NAMED} more" if len(value) > _MOST_NAMED else ""
            value = ", ".join(names[index] for index in value[:_MOST_NAMED]) + more
        said.append(field.name if value is True else f"{field.name} {value}")
    return f"{fault.word}: {', '.join(said)}" if said else fault.word


@dataclass(slots=True)
class FaultSpan:
    """A fault of the plan and when it was; `end` is None while it lasts."""

    fault: Fault
    begin: float
    end: float | None

    def text(self, names: Sequence[str]) -> str:
        """Say what it is, and when it was."""
        when = f"since {self.begin:g} s" if self.end is None else f"{self.begin:g} to {self.end:g} s"
        return (
            f"{fault_text(self.fault, names)} ({when if self.end != self.begin else f'at {self.begin:g} s'})"
        )


class FaultSchedule:
    """The faults of one world."""

    def __init__(self, kernel: Kernel, world: object, new_number: Callable[[], int]) -> None:
        """`world` is what faults happen to; `new_number` returns a number that nothing has yet."""
        self.log: list[FaultSpan] = []
        self._kernel = kernel
        self._world = world
        self._new_number = new_number
        self._ending: dict[int, tuple[Callable[[], None], FaultSpan]] = {}
        self._overlaps: dict[tuple[str, int], list[list[Any]]] = {}

    def plan(self, faults: Iterable[Fault]) -> None:
        """Let these faults happen, each at its time of the run."""
        for number, fault in enumerate(faults):
            self._kernel.at(fault.at, NOBODY, -1, self._begin, number, fault)

    def _begin(self, number: int, fault: Fault) -> None:
        kernel = self._kernel
        kernel.note(NOBODY, FAULT, number, repr(fault), fault)
        span = FaultSpan(fault, kernel.now, kernel.now)
        self.log.append(span)
        end = fault.begin(self._world)
        if end is not None:
            key = self._new_number()
            span.end = None
            self._ending[key] = (end, span)
            if fault.duration is not None:
                kernel.after(fault.duration, self._end, key)

    def _end(self, key: int) -> None:
        ending = self._ending.pop(key, None)
        if ending is not None:
            self._kernel.note(NOBODY, FAULT, -1)
            end, span = ending
            span.end = self._kernel.now
            end()

    def around(self, when: float) -> list[FaultSpan]:
        """Return the faults that were under way at a time, or ended just before."""
        return [
            span for span in self.log if span.begin <= when and (span.end is None or span.end >= when - _JUST)
        ]

    def stop(self) -> None:
        """End every fault under way."""
        for key in list(self._ending):
            self._end(key)

    def overlap(
        self, what: str, peer: int, value: _T, apply: Callable[[list[_T]], object]
    ) -> Callable[[], None]:
        """Let `value` count from now until the returned function is called.

        `apply` is given the values of all faults that concern the same thing at one time, the oldest
        first, whenever they change: when one of two that overlap ends, the other goes on.
        """
        values = self._overlaps.setdefault((what, peer), [])
        mine = [value]  # in a list of its own, since equal values must be told apart
        values.append(mine)

        def tell() -> None:
            apply([each for [each] in values])

        def end() -> None:
            values[:] = [other for other in values if other is not mine]
            tell()

        tell()
        return end
