"""Check the arguments that several verbs take."""

from ringgossip.errors import UsageError


def require_positive(value: float, what: str) -> float:
    """Return `value` as a float; raise `UsageError` unless it is a finite number above 0."""
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 < value < float("inf"):
        raise UsageError(f"{what} must be above 0, not {value!r}")
    return float(value)
