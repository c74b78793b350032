"""Typed access to the state that the state machines keep in the flags table.

A row is (artifact key, flag, number), and the number 0 deletes it. State that belongs to no artifact is
stored under a key that no artifact can have. Each kind of state has a function that reads it from the
restored rows, and a `store_` function that returns the effect that writes it. This is a stored format:

    state                    key (kind, origin, name)                  flag            number
    expiry horizon           "", "", ""                                expired_until   Unix seconds
    catalog never compared   "", "", ""                                newcomer        a `Newcomer`
    the index's cluster      "", "", ""                                authority       6 bytes of its key
    overwritten model        "", "", a hash of name and root in hex    replaced        its rank by age
    token extension          "", "", the order in hex                  extension       1
    renewal list             "", "", the list in hex                   renewals        1
    lease of a token node    "", "", its id in hex                     lease           its end, Unix seconds
    last sweep of leases     "", "", ""                                leases_swept    Unix seconds
    last sight of a member   "", "", ""                                member_seen     Unix seconds
    remembered member        `MemberRow.kind`, id in hex, addresses    member          day last seen
    pending offer            the artifact                              for NODE        sequence * 8 + priority
    removed version          the artifact                              had SEQUENCE    the reason
    version to hand over     the artifact                              unsent SEQUENCE the sequence
    first seen               the artifact                              first_seen      Unix milliseconds
    set aside                the artifact                              set_aside       tombstone's sequence
    version in the trash     the artifact                              trash SEQUENCE  when it ended, Unix ms
    failed disk writes       the artifact                              tries           their count

Requests, pins and evictions are in `policy/persisted_flags.py`.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from enum import IntEnum
from typing import NamedTuple

from ringgossip.content.record import ArtifactKey
from ringgossip.errors import PeerMisbehaved, UsageError
from ringgossip.identity import Address, PeerId
from ringgossip.identity.extension import claimed_by
from ringgossip.protocol.core import PersistFlag

FlagRows = Iterable[tuple[ArtifactKey, str, int]]

_THIS_NODE = ArtifactKey("", "", "")
_HORIZON = "expired_until"
_NEWCOMER = "newcomer"
_AUTHORITY = "authority"
_EXTENSION = "extension"
_RENEWALS = "renewals"
_LEASE = "lease"
_LEASES_SWEPT = "leases_swept"
_MEMBER_SEEN = "member_seen"
_MEMBER = "member"
_OFFER = "for "
_PRIORITIES = 8
_REMOVED = "had "
_UNSENT = "unsent "
_FIRST_SEEN = "first_seen"
_SET_ASIDE = "set_aside"
_TRASH = "trash "
_TRIES = "tries"
_REPLACED = "replaced"


def _numbers(rows: FlagRows, wanted: str) -> dict[ArtifactKey, int]:
    return {key: number for key, flag, number in rows if flag == wanted}


# --- this node --------------------------------------------------------------------------------


def expiry_horizon(rows: FlagRows) -> int:
    """Return the Unix time up to which records have expired."""
    return next((number for _, flag, number in rows if flag == _HORIZON), 0)


def store_expiry_horizon(until: int) -> PersistFlag:
    """Persist the Unix time up to which records have expired."""
    return PersistFlag(_THIS_NODE, _HORIZON, until)


def replaced_models(rows: FlagRows) -> dict[str, int]:
    """Return the rank of each model that this node has overwritten, by its hash, the oldest first."""
    ranks = _numbers(rows, _REPLACED)
    return {key.name: ranks[key] for key in sorted(ranks, key=ranks.__getitem__)}


def store_replaced_model(digest: str, rank: int) -> PersistFlag:
    """Persist that a model was overwritten; 0 deletes the row."""
    return PersistFlag(_THIS_NODE._replace(name=digest), _REPLACED, rank)


class Newcomer(IntEnum):
    """Why this node has yet to learn what its cluster has."""

    NO = 0
    JOINED = 1
    RESTORED = 2


def newcomer(rows: FlagRows) -> Newcomer:
    """Return whether the first comparison of catalogs is still to come, and why."""
    number = _numbers(rows, _NEWCOMER).get(_THIS_NODE)
    return next((state for state in Newcomer if state == number), Newcomer.NO)


def store_newcomer(state: Newcomer) -> PersistFlag:
    """Persist whether the first comparison of catalogs is still to come."""
    return PersistFlag(_THIS_NODE, _NEWCOMER, int(state))


def is_of_other_authority(rows: FlagRows, public_key: bytes) -> bool:
    """Return whether the index is known to have been written in another cluster."""
    return _numbers(rows, _AUTHORITY).get(_THIS_NODE) not in (None, store_authority(public_key).sequence)


def store_authority(public_key: bytes) -> PersistFlag:
    """Persist to which cluster the index belongs."""
    return PersistFlag(_THIS_NODE, _AUTHORITY, int.from_bytes(public_key[:6], "big"))


# --- members ----------------------------------------------------------------------------------


def extension_orders(rows: FlagRows) -> list[bytes]:
    """Return the well-formed orders that extend join tokens, packed and not yet verified."""
    found = []
    for key in _numbers(rows, _EXTENSION):
        with suppress(ValueError, PeerMisbehaved):
            claimed_by(packed := bytes.fromhex(key.name))
            found.append(packed)
    return found


def store_extension_order(packed: bytes, in_force: bool) -> PersistFlag:
    """Persist or delete an order that extends a join token."""
    return PersistFlag(ArtifactKey("", "", packed.hex()), _EXTENSION, int(in_force))


def _by_bytes(rows: FlagRows, wanted: str) -> dict[bytes, int]:
    """Return the numbers of the rows whose name is in hex, without damaged ones."""
    found = {}
    for key, number in _numbers(rows, wanted).items():
        with suppress(ValueError):
            found[bytes.fromhex(key.name)] = number
    return found


def renewal_lists(rows: FlagRows) -> list[bytes]:
    """Return the lists of renewed tokens, packed and not yet verified. A crash may have left two."""
    return list(_by_bytes(rows, _RENEWALS))


def store_renewal_list(packed: bytes, in_force: bool) -> PersistFlag:
    """Persist or delete a list of renewed tokens."""
    return PersistFlag(_THIS_NODE._replace(name=packed.hex()), _RENEWALS, int(in_force))


def leases(rows: FlagRows) -> dict[PeerId, int]:
    """Return when the lease of each token node ends, in Unix seconds."""
    return {PeerId(peer): end for peer, end in _by_bytes(rows, _LEASE).items()}


def store_lease(peer: PeerId, end: int) -> PersistFlag:
    """Persist when a node's lease ends; 0 deletes it."""
    return PersistFlag(_THIS_NODE._replace(name=peer.hex()), _LEASE, end)


def leases_swept_at(rows: FlagRows) -> int:
    """Return the Unix time at which this node last checked its leases."""
    return _numbers(rows, _LEASES_SWEPT).get(_THIS_NODE, 0)


def store_leases_swept_at(wall: int) -> PersistFlag:
    """Persist the Unix time at which this node checked its leases."""
    return PersistFlag(_THIS_NODE, _LEASES_SWEPT, wall)


def member_seen_at(rows: FlagRows) -> int:
    """Return the Unix time at which this node last saw another member. It is stored only beside leases."""
    return _numbers(rows, _MEMBER_SEEN).get(_THIS_NODE, 0)


def store_member_seen_at(wall: int) -> PersistFlag:
    """Persist the Unix time at which this node saw another member."""
    return PersistFlag(_THIS_NODE, _MEMBER_SEEN, wall)


class MemberRow(NamedTuple):
    """A remembered member as it is stored. It stays text, so that a damaged row can be deleted too."""

    kind: str  # the words `ephemeral` and `left`, as far as they apply
    peer: str
    addresses: str

    @classmethod
    def of(
        cls, peer: PeerId, addresses: Iterable[Address], ephemeral: bool, has_left: bool = False
    ) -> MemberRow:
        """Return the row of a member."""
        words = ["ephemeral"] * ephemeral + ["left"] * has_left
        return cls(" ".join(words), peer.hex(), " ".join(map(str, addresses)))

    def parse(self) -> tuple[PeerId, tuple[Address, ...], bool, bool] | None:
        """Return the arguments of `of`, or None if the row is damaged."""
        try:
            addresses = tuple(map(Address.parse, self.addresses.split()))
            return PeerId(bytes.fromhex(self.peer)), addresses, "ephemeral" in self.kind, "left" in self.kind
        except ValueError, UsageError:
            return None


def remembered_members(rows: FlagRows) -> dict[MemberRow, int]:
    """Return the remembered members, each with the day on which it was last seen alive."""
    return {MemberRow(*key): day for key, day in _numbers(rows, _MEMBER).items()}


def store_member(member: MemberRow, day: int) -> PersistFlag:
    """Persist a remembered member; day 0 deletes it."""
    return PersistFlag(ArtifactKey(*member), _MEMBER, day)


# --- artifacts --------------------------------------------------------------------------------


def pending_offers(rows: FlagRows) -> Iterator[tuple[str, ArtifactKey, int, int]]:
    """Yield the unanswered offers as (target node, artifact, sequence, priority)."""
    for key, flag, number in rows:
        if flag.startswith(_OFFER):
            yield flag.removeprefix(_OFFER), key, number // _PRIORITIES, number % _PRIORITIES


def store_offer(node: str, key: ArtifactKey, sequence: int, priority: int = 0) -> PersistFlag:
    """Persist an offer to `node`; sequence 0, without a priority, deletes it."""
    return PersistFlag(key, _OFFER + node, sequence * _PRIORITIES + priority)


def removed_versions(rows: FlagRows) -> dict[ArtifactKey, dict[str, int]]:
    """Return the earlier versions that this node held and removed: artifact -> version -> reason.

    A version is `SEQUENCE HASH`, or only the sequence, which stands for any version with it.
    """
    found: dict[ArtifactKey, dict[str, int]] = {}
    for key, flag, reason in rows:
        if flag.startswith(_REMOVED):
            found.setdefault(key, {})[flag.removeprefix(_REMOVED)] = reason
    return found


def unsent_predecessors(rows: FlagRows) -> list[tuple[ArtifactKey, int]]:
    """Return our versions that stay because their deleted games had reached no other node."""
    return [(key, sequence) for key, flag, sequence in rows if flag.startswith(_UNSENT)]


def store_unsent_predecessor(key: ArtifactKey, sequence: int, is_held: bool) -> PersistFlag:
    """Persist or delete the mark of such a version."""
    return PersistFlag(key, f"{_UNSENT}{sequence}", sequence if is_held else 0)


def store_removed(key: ArtifactKey, version: str, reason: int) -> PersistFlag:
    """Persist why this node removed an earlier version; reason 0 deletes the row."""
    return PersistFlag(key, f"{_REMOVED}{version}", reason)


def first_seen(rows: FlagRows) -> dict[ArtifactKey, int]:
    """Return when the held version of each artifact was first seen, in Unix milliseconds."""
    return _numbers(rows, _FIRST_SEEN)


def store_first_seen(key: ArtifactKey, milliseconds: int) -> PersistFlag:
    """Persist when the held version of an artifact was first seen; 0 deletes the row."""
    return PersistFlag(key, _FIRST_SEEN, milliseconds)


def set_aside(rows: FlagRows) -> dict[ArtifactKey, int]:
    """Return the expired checkpoints that are set aside, each with the sequence of its tombstone."""
    return _numbers(rows, _SET_ASIDE)


def store_set_aside(key: ArtifactKey, sequence: int) -> PersistFlag:
    """Persist that a checkpoint was set aside after the tombstone with this sequence; 0 deletes the row."""
    return PersistFlag(key, _SET_ASIDE, sequence)


def trashed(rows: FlagRows) -> dict[tuple[ArtifactKey, int], int]:
    """Return the versions in the trash as (artifact, sequence), each with the time at which it ended."""
    named = ((key, flag.removeprefix(_TRASH), time) for key, flag, time in rows if flag.startswith(_TRASH))
    return {(key, int(sequence)): time for key, sequence, time in named if sequence.isdecimal()}


def store_trashed(key: ArtifactKey, sequence: int, ended_at: int) -> PersistFlag:
    """Persist that a version is in the trash; the time 0 deletes the row."""
    return PersistFlag(key, f"{_TRASH}{sequence}", ended_at)


def failed_tries(rows: FlagRows) -> dict[ArtifactKey, int]:
    """Return the number of failed attempts to store each artifact."""
    return _numbers(rows, _TRIES)


def store_failed_tries(key: ArtifactKey, tries: int) -> PersistFlag:
    """Persist the number of failed attempts to store an artifact; 0 deletes the row."""
    return PersistFlag(key, _TRIES, tries)
