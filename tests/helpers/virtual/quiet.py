"""Wait in virtual time until real peers have dealt with a step of a test.

A wait ends early only if the peers have reacted to the step, have nothing left to do or to decide, and have
then stayed silent for longer than their short timers. So a test that expects no reaction, or expects a file
to be held back, gets the whole time in which the peers could go wrong.

To outlast a particular timer of the product, use `trio.sleep` instead.
"""

import trio

from tests.helpers.virtual.machine import Machine, started_machines

# Longer than a file's settle time, a mirror's grace period and the interval of a delivery's sweeps: 5 s each.
SILENCE = 6
_REVIEW = 20  # seconds in which a peer that returns finds out what was deleted or ended in its absence
_POLL = 0.5


async def until_quiet(at_most: float = 20) -> None:
    """Return once all peers of this test are quiet, or else after `at_most` seconds."""
    machines = started_machines()
    events = before = sum(machine.events for machine in machines)
    last_event_at = trio.current_time()
    with trio.move_on_after(at_most):
        while True:
            await trio.sleep(_POLL)
            if events != (events := sum(machine.events for machine in machines)):
                last_event_at = trio.current_time()
            is_silent = events > before and trio.current_time() - last_event_at >= SILENCE
            if is_silent and not any(map(_has_work, machines)) and not any(map(_reports_work, machines)):
                return


def is_busy(machine: Machine) -> bool:
    """Return whether a machine's `status` shows that something is wrong or still to come."""
    return bool(machine.peer.missing) or any(
        one["severity"] != "note" for one in machine.peer.status()["problems"]
    )


def _has_work(machine: Machine) -> bool:
    if machine.peer is None:
        return True  # The others notice an absence slowly, and then act on it.
    if machine.starts > 1 and trio.current_time() < machine.started_at + _REVIEW:
        return True
    if "bucket" in machine.settings:
        return True  # Uploads and listings emit no events.
    return _has_undecided_files(machine) or bool(machine.peer.missing)


def _reports_work(machine: Machine) -> bool:
    """Return whether `status` shows work. It costs far more than the checks of `_has_work`."""
    status = machine.peer.status()
    if any(kept["artifact"].startswith("games/") for kept in status["kept"]["versions"]):
        return True  # A peer checks only every ten seconds whether a predecessor may go.
    return any(problem["severity"] != "note" for problem in status["problems"])


def _has_undecided_files(machine: Machine) -> bool:
    """Return whether a shared file awaits its publication, or a deleted one is still listed."""
    for folder in machine.peer.monitor._shares.observed():
        if any(folder.settling.changes()) or folder.settling.unfinished:
            return True
        if folder.share.mirror and folder.mirror.may_hold_space:
            return True
    return False
