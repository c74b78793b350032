"""Node metadata: a member's description of itself, signed so that relays cannot alter it.

The packed form is a 64-byte Ed25519 signature followed by the msgpack array

    [format, name, peer id, boot, nonce, version, addresses, role, ephemeral,
     provider, storage group, disk used, training, patience, software,
     state, refuses, wants, disk free, abilities, host, zone]

`refuses` holds refusal codes from `policy/receiving_rules.py`: one per kind in `FIRST_KINDS` order (empty if
the kind is accepted), then `kind:code` for each other refused kind. `wants` lists kinds. The oldest layout
ends before `state`; it is still read, so that such a member can be named when it is refused.
`abilities`, `host` and `zone` are omitted from the end when empty.

Fields appended by newer releases are ignored here but remain covered by the signature. One member's metadata
is ordered by (boot, nonce, version).

A boot number is accepted only from signed metadata, never from a gossiped update, so no other peer can change
it (for example, exhaust it by setting it to 2^63).
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

import msgpack

from ringgossip.config.settings import MAX_PATIENCE, Streams
from ringgossip.content.chunks import hash_tagged
from ringgossip.errors import PeerMisbehaved, UsageError
from ringgossip.identity import PEER_ID_BYTES, Address, PeerId
from ringgossip.identity.certificate import SIGNATURE_BYTES, NodeCertificate
from ringgossip.identity.member import MemberMetadata as MemberMetadata
from ringgossip.kind_names import all_kinds
from ringgossip.kinds import FILES, FIRST_KINDS, added_kinds, has_files, is_kind_name
from ringgossip.protocol.core import Signer
from ringgossip.protocol.membership.releases import is_too_old

# --- abilities --------------------------------------------------------------------------------
#
# Abilities are words in a member's metadata for what depends on its setup or its state. Unknown ones are kept
# and ignored. No word stands for a release: all members speak one protocol (`releases.py`).
#
# joined           Is a token node.
# kind:<name>      Knows a kind that not every member has. Only such members are sent its records and
#                  compare its catalog with ours.
# files            Knows the built-in kind `files`. A program's own kind of that name is `kind:files`.
# nearest          Has found several addresses by itself, so their order is no choice (`net/nearness.py`).
# leaf             Uses relays, but does not act as one.
# leaving          Has begun a drain, so no node may rely on its copies.
# drained          That drain is no mere stop, so repair does not wait for its return.
# newcomer         Has yet to learn what its cluster has, so its empty catalog proves nothing.
# restored         The same, and it knows that the cluster is not new.
# streams:<count>  Accepts chunks in segments, on up to <count> bulk connections.
# want:<filter>    Downloads the part of a kind that this filter selects (see `filters.py`).
# judging:<kind>   Has old files of this kind to publish, unless they are copies (`games/rules/turns.py`).
# ranks:<kind>     May hold outranked versions of this kind only as backup copies.
# limits:<kind>    Has reached a limit of `keep:`, and holds older versions only as their keeper.
# crowded          Has `keep:`, and a disk so full that other holders should be the keepers.
# https:<port>     Has an HTTPS port, which also accepts links.

JOINED = "joined"
LEAF = "leaf"
NEAREST = "nearest"
LEAVING = "leaving"
DRAINED = "drained"
NEWCOMER = "newcomer"
RESTORED = "restored"
JUDGING = "judging:"
RANKS = "ranks:"
LIMITS = "limits:"
CROWDED = "crowded"
_KIND = "kind:"
_HTTPS = "https:"
_STREAMS = "streams:"


def our_abilities(
    joined: bool = False,
    https: int | None = None,
    streams: int = Streams().per_peer,
    named: Iterable[str] = (),
) -> frozenset[str]:
    """Return the abilities that follow from this node's setup, including the currently registered kinds.

    `joined` marks a token node, `https` is its HTTPS port, and `streams` is its limit of bulk connections per
    peer. `named` are its named kinds, which other members cannot tell from registered ones.
    """
    words = {f"{_STREAMS}{streams}"}
    words.update(_KIND + kind.name for kind in added_kinds())
    words.update(_KIND + kind for kind in named)
    if joined:
        words.add(JOINED)
    if has_files():
        words.add(FILES.name)
    if https is not None:
        words.add(f"{_HTTPS}{https}")
    return frozenset(words)


def https_port(abilities: Iterable[str]) -> int | None:
    """Return a member's HTTPS port, or None if it has none."""
    return _number(abilities, _HTTPS)


def max_streams(abilities: Iterable[str]) -> int:
    """Return a member's limit of bulk connections per peer."""
    return _number(abilities, _STREAMS) or 1


def _number(abilities: Iterable[str], prefix: str) -> int | None:
    values = (word.removeprefix(prefix) for word in abilities if word.startswith(prefix))
    numbers = [int(text) for text in values if text.isascii() and text.isdecimal() and len(text) <= 5]
    return next((number for number in numbers if 0 < number < 65536), None)


def kinds_of(abilities: Iterable[str]) -> tuple[str, ...]:
    """Return the kinds that a member with these abilities knows, in a fixed order."""
    # Of the two kinds that can be called `files`, only the one that we have counts.
    other = _KIND + FILES.name if has_files() else FILES.name
    words = (word for word in abilities if word != other and (word.startswith(_KIND) or word == FILES.name))
    return (*FIRST_KINDS, *sorted(word.removeprefix(_KIND) for word in words))


def unknown_kinds(abilities: Iterable[str], ours: Iterable[str]) -> dict[str, str]:
    """Map each of our kinds that the member does not know to its refusal code."""
    known = kinds_of(abilities)
    return {kind: "unknown_kind" for kind in all_kinds(ours) if kind not in known}


# --- node metadata --------------------------------------------------------------------------------

MAX_META_BYTES = 1200
MAX_BOOT = 2**63 - 1
MAX_VERSION = 2**32 - 1
KEY_BYTES = 8
NONCE_BYTES = 8

_FORMAT = 1
_OLD_FIELDS = 15
_MAX_ADDRESSES = 8
_MAX_TEXT = 128
_MAX_WORDS = 16
_DOMAIN = b"ringgossip card 1\0"


@dataclass(frozen=True, slots=True, eq=False)
class NodeMetadata:
    """Node metadata, packed and parsed. Created by `read_meta`; untrusted until `fault_of` passes it."""

    packed: bytes
    name: str
    peer: PeerId
    boot: int
    nonce: bytes
    version: int
    facts: MemberMetadata
    key: bytes  # first half of the peer id
    fingerprint: int  # 64-bit hash of `packed`, used in the member-list digest
    joined: bool  # whether the member is a token node (it joined with a token)
    is_too_old: bool  # whether its release is refused: see `releases.py`

    @property
    def age(self) -> tuple[int, bytes, int]:
        """The sort key for one member's metadata; the largest is the newest."""
        return (self.boot, self.nonce, self.version)


def make_meta(
    signer: Signer, cluster: str, facts: MemberMetadata, boot: int, nonce: bytes, version: int
) -> NodeMetadata:
    """Build and sign this node's metadata. Raise `UsageError` if it is invalid or too large."""
    ours = signer.certificate
    if not 0 <= boot <= MAX_BOOT or not 0 <= version <= MAX_VERSION or len(nonce) != NONCE_BYTES:
        raise UsageError(f"cannot sign node metadata: invalid boot {boot}, version {version} or nonce")
    addresses = [[address.host, address.port] for address in facts.addresses]
    disk = None if facts.disk_used is None else float(facts.disk_used)
    codes = dict(facts.refuses)
    refuses = [codes.pop(kind, "") for kind in FIRST_KINDS]
    refuses += [f"{kind}:{code}" for kind, code in codes.items()]
    more = [sorted(facts.abilities), facts.host, facts.zone]
    while more and not more[-1]:
        more.pop()
    body = msgpack.packb(
        [_FORMAT, ours.name, ours.peer_id, boot, nonce, version, addresses, facts.role, facts.ephemeral,
         facts.provider, facts.storage_group, disk, facts.training, float(facts.patience), facts.software,
         facts.state, refuses, facts.wants, facts.disk_free, *more]
    )  # fmt: skip
    packed = signer.sign(_signed(cluster, body)) + body
    if len(packed) > MAX_META_BYTES:
        raise UsageError(
            f"this node's metadata is {len(packed)} bytes, at most {MAX_META_BYTES} are "
            "allowed: use fewer or shorter addresses, or names of kinds"
        )
    try:
        return read_meta(packed)
    except PeerMisbehaved as error:
        raise UsageError(f"other members would refuse this node's metadata: {error}") from None


@lru_cache(maxsize=4096)
def read_meta(packed: bytes) -> NodeMetadata:
    """Parse metadata without verifying it. Raise `PeerMisbehaved` if it is malformed."""
    if not SIGNATURE_BYTES < len(packed) <= MAX_META_BYTES:
        raise PeerMisbehaved(f"its metadata has an invalid size: {len(packed)} bytes (max {MAX_META_BYTES})")
    try:
        fields = msgpack.unpackb(
            memoryview(packed)[SIGNATURE_BYTES:],
            use_list=False, raw=False, max_array_len=64, max_map_len=0, max_ext_len=0,
        )  # fmt: skip
    except (ValueError, msgpack.UnpackException) as error:
        raise PeerMisbehaved(f"its metadata is corrupt: {error!s:.80}") from None
    if type(fields) is not tuple or len(fields) < _OLD_FIELDS or fields[0] != _FORMAT:
        raise PeerMisbehaved("its metadata has an unknown format")
    values = _ABSENT | dict(zip(_LAYOUT, fields[1:], strict=False))
    if not all(is_valid(values[field]) for field, is_valid in _LAYOUT.items()):
        raise PeerMisbehaved("its metadata has an invalid field")
    wants = values["wants"]
    facts = MemberMetadata(
        addresses=tuple(map(_read_address, values["addresses"])),
        role=values["role"],
        ephemeral=values["ephemeral"],
        provider=values["provider"],
        storage_group=values["storage_group"],
        disk_used=values["disk_used"],
        training=values["training"],
        patience=min(values["patience"], MAX_PATIENCE),
        software=values["software"],
        state=values["state"],
        refuses=_read_refusals(values["refuses"]),
        wants=None
        if wants is None
        else tuple(kind for kind in all_kinds(filter(is_kind_name, wants)) if kind in wants),
        disk_free=values["disk_free"],
        abilities=frozenset(values["abilities"]),
        host=values["host"],
        zone=values["zone"],
    )
    return NodeMetadata(
        packed=packed,
        name=values["name"],
        peer=PeerId(values["peer"]),
        boot=values["boot"],
        nonce=values["nonce"],
        version=values["version"],
        facts=facts,
        key=values["peer"][:KEY_BYTES],
        fingerprint=int.from_bytes(hash_tagged("ringgossip 1 member list", packed)[:8], "big"),
        joined=JOINED in facts.abilities,
        is_too_old=is_too_old(facts.software),
    )


def fault_of(meta: NodeMetadata, certificate: NodeCertificate, signer: Signer, cluster: str) -> str | None:
    """Verify `meta` against `certificate`; return the problem, or None. Takes about 100 us."""
    if certificate.peer_id != meta.peer or certificate.name != meta.name:
        return f"the metadata of {meta.name!r} does not match its certificate"
    if meta.joined != (certificate.grant is not None):
        return f"the metadata and certificate of {meta.name!r} disagree on whether it joined by a token"
    signature, body = meta.packed[:SIGNATURE_BYTES], meta.packed[SIGNATURE_BYTES:]
    if not signer.verify(certificate, signature, _signed(cluster, body)):
        return f"the metadata of {meta.name!r} is not signed by that node"
    return None


def _signed(cluster: str, body: bytes) -> bytes:
    return _DOMAIN + cluster.encode() + b"\0" + body


def _is_text(value: Any) -> bool:
    return type(value) is str and len(value) <= _MAX_TEXT and value.isprintable()


def _are_words(value: Any) -> bool:
    return type(value) is tuple and len(value) <= _MAX_WORDS and all(_is_text(word) for word in value)


# The fields that follow the format number, in order, each with its check.
_LAYOUT: dict[str, Callable[[Any], bool]] = {
    "name": lambda value: _is_text(value) and value != "",
    "peer": lambda value: type(value) is bytes and len(value) == PEER_ID_BYTES,
    "boot": lambda value: type(value) is int and 0 <= value <= MAX_BOOT,
    "nonce": lambda value: type(value) is bytes and len(value) == NONCE_BYTES,
    "version": lambda value: type(value) is int and 0 <= value <= MAX_VERSION,
    "addresses": lambda value: type(value) is tuple and len(value) <= _MAX_ADDRESSES,
    "role": _is_text,
    "ephemeral": lambda value: type(value) is bool,
    "provider": lambda value: value is None or _is_text(value),
    "storage_group": lambda value: value is None or _is_text(value),
    "disk_used": lambda value: value is None or (type(value) is float and 0 <= value <= 1),
    "training": lambda value: type(value) is bool,
    "patience": lambda value: type(value) is float and 0 <= value < float("inf"),
    "software": _is_text,
    "state": _is_text,
    "refuses": _are_words,
    "wants": lambda value: value is None or _are_words(value),
    "disk_free": lambda value: value is None or (type(value) is int and 0 <= value < 2**63),
    "abilities": lambda value: type(value) is tuple and all(map(_is_text, value)),
    "host": _is_text,
    "zone": _is_text,
}
# The values of the fields that may be missing from the end.
_ABSENT: dict[str, Any] = {
    "state": "ready",
    "refuses": (),
    "wants": None,
    "disk_free": None,
    "abilities": (),
    "host": "",
    "zone": "",
}


def _read_refusals(words: tuple[str, ...]) -> tuple[tuple[str, str], ...]:
    count = len(FIRST_KINDS)
    first = [(kind, code) for kind, code in zip(FIRST_KINDS, words, strict=False) if code]
    return (*first, *((kind, code) for kind, _, code in (word.partition(":") for word in words[count:])))


def _read_address(value: Any) -> Address:
    if (
        type(value) is tuple and len(value) == 2
        and type(value[0]) is str and 0 < len(value[0]) <= 255 and value[0].isprintable()
        and type(value[1]) is int and 0 <= value[1] <= 65535
    ):  # fmt: skip
        return Address(value[0], value[1])
    raise PeerMisbehaved("its metadata has an invalid address")
