"""Read rights: which artifacts a member may be sent.

Two things restrict a member: `--reads` in its certificate, which all peers see alike, and the serving node's
own `exclude:`. Neither applies to what the member published itself.
"""

from typing import NamedTuple

from ringgossip.identity.certificate import Rights, allows


class Reader(NamedTuple):
    """A member that may not read everything."""

    name: str
    reads: Rights = None
    excluded: tuple[str, ...] = ()  # the kinds that our `exclude:` withholds from it

    def refusal(self, kind: str, name: str | None) -> str:
        """Return why the member may not read other nodes' artifacts of this name; empty if it may.

        The result is a reason code. With `name` None, a right to any name of the kind is enough.
        """
        if self.reads is not None:
            some = name is None and any(right.partition(":")[0] == kind for right in self.reads)
            if not (some or (name is not None and allows(self.reads, kind, name))):
                return "no_read_right"
        return "excluded" if kind in self.excluded else ""

    def may_read(self, kind: str, origin: str, name: str) -> bool:
        """Return whether the member may be sent this artifact."""
        return origin == self.name or not self.refusal(kind, name)

    def may_read_all(self, kind: str, origin: str) -> bool:
        """Return whether the member may be sent every artifact of this kind and origin."""
        whole = self.reads is None or kind in self.reads or f"{kind}:*" in self.reads
        return origin == self.name or (whole and kind not in self.excluded)
