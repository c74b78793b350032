"""Shorthand constructors for placement candidates and their disk usage."""

from typing import Any

from ringgossip._base.disk_use import DiskUse
from ringgossip.content.chunks import hash_bytes
from ringgossip.identity import PeerId
from ringgossip.protocol.policy.receiving_rules import Candidate

GB = 10**9


def peer(name: str, **facts: Any) -> Candidate:
    """A candidate whose id is derived from its name."""
    return Candidate(name, PeerId(hash_bytes(name.encode())[:16]), **facts)


def disk(percent: float, total: int = 1000 * GB) -> DiskUse:
    """A disk that is `percent` full."""
    used = round(total * percent / 100)
    return DiskUse(used, total - used)
