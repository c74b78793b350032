"""What must hold in a simulated cluster: after every step, now and then, and at the end."""

from ringgossip.simulation.checks.invariants import PromiseBroken

__all__ = ["PromiseBroken"]
