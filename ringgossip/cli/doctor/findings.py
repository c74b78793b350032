"""The findings of `ringgossip doctor`: one line for each check."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Finding:
    """`ok` None: it could not be looked at, `text` says why. `do` says what to do if `ok` is False."""

    name: str
    ok: bool | None
    text: str
    do: str = ""


def well(name: str, text: str) -> Finding:
    """Return a finding with which nothing is wrong."""
    return Finding(name, True, text)


def wrong(name: str, text: str, do: str) -> Finding:
    """Return a finding that somebody should see to."""
    return Finding(name, False, text, do)


def unknown(name: str, text: str) -> Finding:
    """Return what could not be looked at, and why."""
    return Finding(name, None, text)
