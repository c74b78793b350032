"""A member of the cluster as the protocol sees it. Programs get `results.Member`, with the same fields."""

from dataclasses import dataclass
from enum import StrEnum

from ringgossip.identity import Address, PeerId


@dataclass(frozen=True, slots=True)
class MemberMetadata:
    """A member's node metadata. Any field may change while the member runs."""

    addresses: tuple[Address, ...]  # where to reach it, advertised first; may be empty behind NAT
    role: str = "selfplay"
    ephemeral: bool = False
    provider: str | None = None
    storage_group: str | None = None
    disk_used: float | None = None  # The used fraction of the member's disk, from 0 to 1.
    training: bool = False
    patience: float = 0.0  # seconds that the member may stall before peers may declare it dead
    software: str = ""
    state: str = "ready"
    refuses: tuple[tuple[str, str], ...] = ()  # (kind, reason code) for each kind that it does not receive
    wants: tuple[str, ...] | None = None  # kinds that it pulls automatically; None: its role's default
    disk_free: int | None = None  # Free bytes on the member's disk.
    # Flags for the optional protocol features that the member supports.
    abilities: frozenset[str] = frozenset()
    host: str = ""  # a token node's host name
    zone: str = ""  # where it is; empty if its node.yaml does not say


class MemberState(StrEnum):
    """What we believe of a member, in the order of the numbers on the wire."""

    ALIVE = "alive"
    SUSPECT = "suspect"
    DEAD = "dead"
    LEFT = "left"


@dataclass(frozen=True, slots=True)
class Member:
    """A snapshot of one member's state."""

    peer: PeerId
    name: str
    state: MemberState
    boot: int
    incarnation: int
    facts: MemberMetadata

    @property
    def is_live(self) -> bool:
        """Whether it is alive, or only suspected."""
        return self.state in (MemberState.ALIVE, MemberState.SUSPECT)
