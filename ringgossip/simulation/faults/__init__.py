"""The `Fault` base class, and the schedule that starts and ends faults.

The faults themselves are in `builtin` and `byzantine`.
"""

import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import MISSING, dataclass, fields
from typing import Any, ClassVar

from ringgossip.simulation.kernel import FAULT, NOBODY, Kernel

Undo = Callable[[], None] | None
_LAG = 5.0  # seconds after its end during which a fault may still explain a failure

FAULTS: dict[str, type[Fault]] = {}
"""All fault classes, by the name that stories use. Defining a subclass of `Fault` registers it."""


@dataclass(frozen=True, slots=True)
class Fault:
    """The base class of all faults. Faults are plain data, so a plan can be read, shrunk and saved.

    A fault begins at `at` (seconds into the run). If it has a `seconds` field, it ends after that long, or
    earlier when all faults are stopped. Peers are identified by index.

    Your own subclasses work like the built-in ones. Stories refer to a class by its snake_case name
    (`PowerCut` is `power_cut`), unless the class sets `word`.
    """

    word: ClassVar[str] = ""
    at: float

    def __init_subclass__(cls) -> None:
        cls.word = cls.__dict__.get("word") or re.sub(r"(?<=[a-z0-9])(?=[A-Z])", "_", cls.__name__).lower()
        known = FAULTS.setdefault(cls.word, cls)
        # Allow the same class to be redefined, as by `dataclass(slots=True)` or in a notebook. The qualified
        # name cannot be compared: `dataclass` sets it only after it has created the new class.
        if (known.__module__, known.__name__) != (cls.__module__, cls.__name__):
            raise TypeError(f"there is a fault {cls.word!r} already: give {cls.__qualname__} another name")
        FAULTS[cls.word] = cls

    def begin(self, world: Any) -> Undo:
        """Apply the fault to a `World`. Return a function that ends it, or None if it is instantaneous.

        If two faults may affect the same thing at once, return `world.faults.overlap(...)`, so that ending
        one leaves the other in effect. `SlowDisk` in `builtin` is an example.
        """
        raise NotImplementedError

    @property
    def duration(self) -> float | None:
        """Duration in seconds; None if it is instantaneous or lasts until all faults are stopped."""
        return getattr(self, "seconds", None)


ONE_PEER = ("peer", "one", "other")
SOME_PEERS = ("group", "others", "peers")
"""Fault fields that hold one peer index, or several."""

_MAX_NAMED = 4


def fault_text(fault: Fault, names: Sequence[str]) -> str:
    """Describe a fault by its name and non-default fields, without its times."""
    parts = []
    for field in fields(fault):
        value = getattr(fault, field.name)
        if field.name in ("at", "seconds") or (field.default is not MISSING and value == field.default):
            continue
        if field.name in ONE_PEER:
            value = names[value]
        elif field.name in SOME_PEERS:
            more = f" and {len(value) - _MAX_NAMED} more" if len(value) > _MAX_NAMED else ""
            value = ", ".join(names[index] for index in value[:_MAX_NAMED]) + more
        parts.append(field.name if value is True else f"{field.name} {value}")
    return f"{fault.word}: {', '.join(parts)}" if parts else fault.word


@dataclass(slots=True)
class FaultSpan:
    """A fault and its time span. `end` is None while it is active."""

    fault: Fault
    begin: float
    end: float | None

    def text(self, names: Sequence[str]) -> str:
        """Describe the fault and its time span."""
        when = f"since {self.begin:g} s" if self.end is None else f"{self.begin:g} to {self.end:g} s"
        return (
            f"{fault_text(self.fault, names)} ({when if self.end != self.begin else f'at {self.begin:g} s'})"
        )


class FaultSchedule:
    """The faults of one world."""

    def __init__(self, kernel: Kernel, world: object, new_number: Callable[[], int]) -> None:
        """Faults are applied to `world`. `new_number` returns a unique number."""
        self.log: list[FaultSpan] = []
        self._kernel = kernel
        self._world = world
        self._new_number = new_number
        self._ending: dict[int, tuple[Callable[[], None], FaultSpan]] = {}
        self._overlaps: dict[tuple[str, int], dict[object, Any]] = {}

    def plan(self, faults: Iterable[Fault]) -> None:
        """Schedule faults, each at its own time in the run."""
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
        """Return the faults that were active at `when`, or ended shortly before."""
        return [
            span for span in self.log if span.begin <= when and (span.end is None or span.end >= when - _LAG)
        ]

    def stop(self) -> None:
        """End all active faults."""
        for key in list(self._ending):
            self._end(key)

    def overlap[T](
        self, what: str, peer: int, value: T, apply: Callable[[list[T]], object]
    ) -> Callable[[], None]:
        """Put `value` into effect until the returned function is called.

        Whenever the active values for `what` and `peer` change, `apply` is called with all of them, oldest
        first. Ending one of two overlapping faults therefore leaves the other in effect.
        """
        values = self._overlaps.setdefault((what, peer), {})
        mine = object()  # A key of its own, so that two faults with equal values remain distinct.

        def end() -> None:
            values.pop(mine, None)
            apply(list(values.values()))

        values[mine] = value
        apply(list(values.values()))
        return end
