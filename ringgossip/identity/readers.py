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

    def refusal(self, kind: str, name: str) -> str:
        """Return the reason code why the member may not read others' artifacts of this name, if any."""
        if not allows(self.reads, kind, name):
            return "no_read_right"
        return "excluded" if kind in self.excluded else ""

    def may_read(self, kind: str, origin: str, name: str) -> bool:
        """Return whether the member may be sent this artifact."""
        return origin == self.name or not self.refusal(kind, name)

    def may_read_kind(self, kind: str) -> bool:
        """Return whether the member may be sent every artifact of this kind."""
        whole = self.reads is None or kind in self.reads or f"{kind}:*" in self.reads
        return whole and kind not in self.excluded

    def may_use_deltas(self, kind: str, origin: str) -> bool:
        """Return whether the member may read every delta base: the origin's other artifacts of this kind."""
        return origin == self.name or self.may_read_kind(kind)
