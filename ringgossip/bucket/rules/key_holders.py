"""The live members that have keys to the bucket, and which of them is responsible for an artifact.

A node advertises the ability `bucket:ID:MODE:KINDS` once the bucket has answered it. MODE is `w` (reads and
writes), `r` (reads) or `-` (the bucket fails for it), and KINDS is a bit mask over the kinds that it knows.
Every peer ranks these members the same way from their metadata, so no election is needed; when a node dies or
loses access, its artifacts pass to the next one.

`marker:ID` says which bucket that is. Until a node knows the marker, the ID in the first word stands for it.

Token nodes run on other people's machines. They count only while no enrolled member has access, so that a
false claim cannot stop uploads.
"""

import re
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from ringgossip.content.chunks import hash_bytes
from ringgossip.content.record import Record
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS
from ringgossip.protocol.membership.membership import Membership
from ringgossip.protocol.membership.node_metadata import JOINED, kinds_of
from ringgossip.protocol.policy.census import WantedBecause, refusal_code
from ringgossip.protocol.policy.receiving_rules import Eligibility
from ringgossip.protocol.policy.rendezvous_hashing import rendezvous

WRITES, READS, FAILS = "w", "r", "-"

_WORD: Final = re.compile(r"bucket:([0-9a-f]{8}):([wr-]):([0-9a-f]{1,8})")


def bucket_id(url: str, node: str, marker: str) -> str:
    """Return the id that counts without a marker. Equal paths on two machines may be two disks."""
    if marker and url.startswith("file:"):
        return marker[:8]
    return hash_bytes(f"{url.rstrip('/')} {node if url.startswith('file:') else ''}".encode())[:4].hex()


def ability(id_: str, marker: str, mode: str, kinds: Iterable[str], abilities: Iterable[str]) -> str:
    """Return the words that advertise our access, separated by a space, given our other abilities."""
    mask = sum(1 << bit for bit, kind in enumerate(kinds_of(abilities)) if kind in kinds)
    return f"bucket:{id_}:{mode}:{mask:x}" + (marker and f" marker:{marker[:8]}")


class _Access(NamedTuple):
    bucket: str
    mode: str
    kinds: tuple[str, ...]
    joined: bool
    marker: str

    def is_same_bucket(self, other: _Access) -> bool:
        return self.marker == other.marker if self.marker and other.marker else self.bucket == other.bucket


def _access_of(abilities: frozenset[str]) -> _Access | None:
    for word in sorted(word for word in abilities if word.startswith("bucket:")):
        if found := _WORD.fullmatch(word):
            mask = int(found[3], 16)
            kinds = tuple(kind for bit, kind in enumerate(kinds_of(abilities)) if mask >> bit & 1)
            marker = min((other for other in abilities if other.startswith("marker:")), default="")
            return _Access(found[1], found[2], kinds, JOINED in abilities, marker)
    return None


class KeyHolders:
    """The members with keys to our bucket or, if we have no keys, to the one that we follow."""

    def __init__(
        self,
        membership: Membership,
        wanting_of: Callable[[PeerId, Record, bool], WantedBecause | Eligibility],
    ) -> None:
        """`wanting_of(peer, record, asked)` returns why a member wants a version, or why not."""
        self._membership = membership
        self._wanting_of = wanting_of
        self._all: dict[PeerId, _Access] = {}
        self.ours: dict[PeerId, _Access] = {}  # sorted by peer id
        self._able: dict[tuple[str, bool], list[PeerId]] = {}  # cache: (kind, writes) -> members

    def update(self, peer: PeerId) -> bool:
        """Read a member's metadata again; return whether its access has changed."""
        member = self._membership.member(peer)
        is_live = member is not None and member.is_live
        access = _access_of(member.facts.abilities) if member is not None and is_live else None
        if access == self._all.get(peer):
            return False
        if access is None:
            del self._all[peer]
        else:
            self._all[peer] = access
        best = min(
            self._all.values(),
            key=lambda theirs: (theirs.joined, theirs.mode != WRITES, theirs.bucket, theirs.marker),
            default=None,
        )
        followed = self._all.get(self._membership.me, best)
        self.ours = {
            peer: theirs
            for peer, theirs in sorted(self._all.items())
            if followed and theirs.is_same_bucket(followed)
        }
        self._able.clear()
        return True

    def _members(self, kind: str, writes: bool) -> list[PeerId]:
        """Return the members that can read or write a kind; any kind, if it is empty."""
        if (kind, writes) not in self._able:
            modes = (WRITES,) if writes else (WRITES, READS)
            able = [
                peer
                for peer, access in self.ours.items()
                if access.mode in modes and kind in (*access.kinds, "")
            ]
            self._able[kind, writes] = [peer for peer in able if not self.ours[peer].joined] or able
        return self._able[kind, writes]

    def can_read(self, kind: str) -> bool:
        """Return whether any live member can fetch this kind."""
        return bool(self.ours and self._members(kind, False))

    def can_write(self, kind: str) -> bool:
        """Return whether any live member can upload this kind."""
        return bool(self.ours and self._members(kind, True))

    def readers(self) -> list[PeerId]:
        """Return the members that can read any kind."""
        return self._members("", False)

    def writers(self) -> list[PeerId]:
        """Return the members that can write any kind."""
        return self._members("", True)

    def is_enrolled(self, peer: PeerId) -> bool:
        """Return whether a member has keys and is not a token node."""
        return peer in self.ours and not self.ours[peer].joined

    def is_believed(self, peer: PeerId, kind: str | None = None) -> bool:
        """Return whether we accept a member's reports about a kind; with None, about at least one kind."""
        if peer not in self.ours:
            return False
        kinds = self.ours[peer].kinds if kind is None else (kind,)
        return self.is_enrolled(peer) or any(
            peer in self._members(name, writes) for name in kinds for writes in (False, True)
        )

    def reads_here(self, kind: str) -> bool:
        """Return whether this node is among the readers of a kind."""
        return self._membership.me in self._members(kind, False)

    def is_trusted(self, kind: str) -> bool:
        """Return whether a kind can be checked in the bucket without relying on another token node."""
        members = (*self._members(kind, False), *self._members(kind, True))
        return self.reads_here(kind) or (bool(members) and all(map(self.is_enrolled, members)))

    def is_ours_to_write(self, record: Record) -> bool:
        """Return whether this node is the responsible writer of a version."""
        return self.ranked(record, writes=True)[:1] == [self._membership.me]

    def ranked(self, record: Record, *, writes: bool) -> list[PeerId]:
        """Return the members that can upload or fetch a version, the responsible one first.

        An origin uploads its own versions. Otherwise members that want the version anyway come first, then
        those that may receive it, and lasting nodes before ephemeral ones.
        """
        members = self._members(record.kind, writes)
        if len(members) <= 1:
            return members
        key = self._upload_key(record) if writes else record.key.hash

        def rank(peer: PeerId) -> tuple[int, bool, float]:
            member = self._membership.member(peer)
            assert member is not None
            if writes and member.name == record.origin:
                fit = 0
            elif getattr(self._wanting_of(peer, record, False), "why", "") == "role":
                fit = 1
            else:
                fit = 2 if self.may_receive(peer, record) else 3
            return fit, member.facts.ephemeral, -rendezvous(key, peer, 1.0)

        return sorted(members, key=rank)

    def _upload_key(self, record: Record) -> bytes:
        """Return the rendezvous key of an upload. Versions with the same key get the same writer."""
        if not KINDS[record.kind].has_checkpoints:
            return record.key.hash
        # Writers that split a save fall behind at different rates, and then upload parts of different saves.
        return hash_bytes(record.origin.encode())

    def may_receive(self, peer: PeerId, record: Record) -> bool:
        """Return whether a member's rights and settings let it have a version."""
        verdict = self._wanting_of(peer, record, True)
        return bool(verdict) or refusal_code(verdict) == "storage_group"
