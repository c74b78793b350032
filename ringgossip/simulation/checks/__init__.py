"""Invariants of a simulated cluster, checked after every step, periodically, and at the end."""

from ringgossip.simulation.checks.invariants import PromiseBroken

__all__ = ["PromiseBroken"]
