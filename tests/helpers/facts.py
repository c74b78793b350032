"""Check the facts in a message (a name, a number, a key) and not its wording, which may change.

Write the facts in their order, with ` ... ` where other words may stand: `"sedes: ... 'seeds'"`. A peer's
problems have codes: assert on those instead.
"""

import re


def says(text: str, facts: str) -> bool:
    """Return whether one line of `text` has these facts. `1` matches neither `10` nor `21`."""
    parts = (
        r"\b" * part[:1].isalnum() + re.escape(part) + r"\b" * part[-1:].isalnum()
        for part in facts.split(" ... ")
    )
    return re.search(".*".join(parts), text) is not None


class Saying:
    """Equal to a single line with these facts; for a message within a tuple, a list or an event."""

    def __init__(self, facts: str) -> None:
        self._facts = facts

    def __eq__(self, other: object) -> bool:
        return isinstance(other, str) and len(other.splitlines()) == 1 and says(other, self._facts)

    def __repr__(self) -> str:
        return f"Saying({self._facts!r})"
