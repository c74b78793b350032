"""Merkle digests of sets of (key hash, value hash), and the walk that finds where two differ."""

from bisect import bisect_left
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any, Final, NamedTuple

from ringgossip.content.chunks import HASH_BYTES, hash_tagged
from ringgossip.errors import PeerMisbehaved

# --- the tree ---------------------------------------------------------------------------------
# A Merkle tree over the bits of the key hash, with 16 children per node. The hash of a subtree depends only
# on the entries below its prefix, not on their insertion order:
#
#     no entries                 32 zero bytes
#     at most LEAF_ENTRIES       hash("leaf", entries in order of their keys)
#     more                       hash("node", the hashes of its 16 children)
#                                hash("half node", the hashes of its 4 children)
#
# Depth therefore grows and shrinks with the set. Prefixes have an even number of bits. A prefix halfway
# between two tree levels is a "half node": it covers 4 of a node's 16 children and is hashed on demand. A
# leaf stores up to 32 entries in one bytes object, which keeps memory near 80 bytes per key at a million
# keys. Hashes are cached and recomputed only along changed paths.
#
# Sources: Merkle 1987; Dynamo (DeCandia et al. 2007), section 4.7.

LEAF_ENTRIES: Final = 32
ENTRY_BYTES: Final = 2 * HASH_BYTES
ROOT_WIRE_BYTES: Final = 8
# The longest key prefix, in bits, that a peer may request. It suffices because crafting more than a few keys
# with the same first 64 bits is infeasible.
MAX_BITS: Final = 64

_LEAF_CONTEXT: Final = "ringgossip digest leaf"
_NODE_CONTEXT: Final = "ringgossip digest node"
_HALF_CONTEXT: Final = "ringgossip digest half node"
_EMPTY: Final = bytes(HASH_BYTES)
_NIBBLES: Final = bytes(byte >> 4 for byte in range(256)), bytes(byte & 15 for byte in range(256))


class _Leaf:
    """Up to `LEAF_ENTRIES` concatenated entries (key hash + value hash), sorted by key."""

    __slots__ = ("entries", "hash")

    def __init__(self, entries: bytes) -> None:
        self.entries = entries
        self.hash: bytes | None = None


class _Node:
    """An inner node: more than `LEAF_ENTRIES` entries, split by the next four bits of their keys."""

    __slots__ = ("children", "count", "hash")

    def __init__(self, children: list[_Tree], count: int) -> None:
        self.children = children
        self.count = count
        self.hash: bytes | None = None


_Tree = _Leaf | _Node | None


class Digest:
    """A map from key hash to value hash, stored as a Merkle tree."""

    __slots__ = ("_top",)

    def __init__(self) -> None:
        self._top: _Tree = None

    def __len__(self) -> int:
        return _count(self._top)

    @property
    def whole_root(self) -> bytes:
        """The hash of the whole set, 32 bytes."""
        return _hash(self._top)

    @property
    def root(self) -> bytes:
        """The first 8 bytes of `whole_root`, which are piggybacked on probes."""
        return self.whole_root[:ROOT_WIRE_BYTES]

    def get(self, key_hash: bytes) -> bytes | None:
        """Return the value hash of a key, None when the key is not in the set."""
        leaf = self._top
        depth = 0
        while type(leaf) is _Node:
            leaf = leaf.children[_nibble(key_hash, depth)]
            depth += 1
        if leaf is None:
            return None
        entries = leaf.entries  # type: ignore[union-attr]
        at = _position(entries, key_hash)
        if entries[at : at + HASH_BYTES] != key_hash:
            return None
        return entries[at + HASH_BYTES : at + ENTRY_BYTES]

    def insert(self, key_hash: bytes, value_hash: bytes) -> None:
        """Insert a key or update its value. Both are 32 bytes."""
        if len(key_hash) != HASH_BYTES or len(value_hash) != HASH_BYTES:
            raise ValueError("keys and values of a digest are hashes of 32 bytes")
        path, leaf = self._descend(key_hash)
        entries = leaf.entries if leaf is not None else b""
        at = _position(entries, key_hash)
        known = entries[at : at + HASH_BYTES] == key_hash
        after = at + ENTRY_BYTES if known else at
        if known and entries[at + HASH_BYTES : after] == value_hash:
            return
        grown = _grow(b"".join((entries[:at], key_hash, value_hash, entries[after:])), len(path))
        for node in path:
            node.hash = None
            node.count += not known
        self._replace(path, key_hash, grown)

    def append(self, entries: bytes | bytearray) -> None:
        """Add sorted entries in bulk. Their keys share their first four bits, above those of the rest."""
        top = self._top
        if type(top) is _Node:
            top.children[_nibble(bytes(entries[:1]), 0)] = _grow(entries, 1)
            top.count, top.hash = top.count + len(entries) // ENTRY_BYTES, None
        else:
            self._top = _grow(b"".join((*_runs(top), entries)), 0)

    def remove(self, key_hash: bytes) -> bool:
        """Remove a key; return whether it was present."""
        path, leaf = self._descend(key_hash)
        entries = leaf.entries if leaf is not None else b""
        at = _position(entries, key_hash)
        if entries[at : at + HASH_BYTES] != key_hash:
            return False
        rest = entries[:at] + entries[at + ENTRY_BYTES :]
        for node in path:
            node.hash = None
            node.count -= 1
        self._replace(path, key_hash, _Leaf(rest) if rest else None)
        for depth, node in enumerate(path):
            if node.count <= LEAF_ENTRIES:
                self._replace(path[:depth], key_hash, _Leaf(b"".join(_runs(node))))
                break
        return True

    def copy(self) -> Digest:
        """Return a copy. Leaves are immutable, so they are shared."""
        other = Digest()
        other._top = _copy(self._top)
        return other

    def hash_at(self, bits: int, prefix: int) -> bytes:
        """Return the hash of all entries whose key starts with the `bits` bits of `prefix`."""
        tree, depth = self._find(bits, prefix)
        if depth * 4 == bits:
            return _hash(tree)
        if type(tree) is _Node:
            quarter = tree.children[4 * (prefix & 3) : 4 * (prefix & 3) + 4]
            count = sum(map(_count, quarter))
            if count > LEAF_ENTRIES:
                return hash_tagged(_HALF_CONTEXT, *map(_hash, quarter))
            entries = b"".join(run for child in quarter for run in _runs(child))
        else:
            entries = _slice(tree, bits, prefix)
        return hash_tagged(_LEAF_CONTEXT, entries) if entries else _EMPTY

    def count_at(self, bits: int, prefix: int) -> int:
        """Return how many keys start with the `bits` bits of `prefix`."""
        tree, depth = self._find(bits, prefix)
        if depth * 4 == bits:
            return _count(tree)
        if type(tree) is _Node:
            return sum(map(_count, tree.children[4 * (prefix & 3) : 4 * (prefix & 3) + 4]))
        return len(_slice(tree, bits, prefix)) // ENTRY_BYTES

    def entries_at(self, bits: int, prefix: int) -> Iterator[bytes]:
        """Yield the entries whose key starts with `prefix`, 64 bytes each, in order of their keys."""
        tree, depth = self._find(bits, prefix)
        if depth * 4 == bits:
            runs = _runs(tree)
        elif type(tree) is _Node:
            runs = (run for at in range(4) for run in _runs(tree.children[4 * (prefix & 3) + at]))
        else:
            runs = iter((_slice(tree, bits, prefix),))
        for run in runs:
            for at in range(0, len(run), ENTRY_BYTES):
                yield run[at : at + ENTRY_BYTES]

    def _find(self, bits: int, prefix: int) -> tuple[_Tree, int]:
        """Return the subtree at the deepest whole level at or above the prefix, and its depth.

        A leaf above the prefix is returned with depth -1, because it may hold entries outside the prefix.
        """
        tree = self._top
        for depth in range(bits // 4):
            if type(tree) is not _Node:
                return tree, -1
            tree = tree.children[(prefix >> (bits - 4 * depth - 4)) & 15]
        return tree, bits // 4 if type(tree) is _Node or bits % 4 == 0 else -1

    def _descend(self, key_hash: bytes) -> tuple[list[_Node], _Leaf | None]:
        path: list[_Node] = []
        tree = self._top
        while type(tree) is _Node:
            path.append(tree)
            tree = tree.children[_nibble(key_hash, len(path) - 1)]
        return path, tree  # type: ignore[return-value]

    def _replace(self, path: list[_Node], key_hash: bytes, tree: _Tree) -> None:
        """Attach `tree` at the end of `path`, in the child slot for this key."""
        if path:
            path[-1].children[_nibble(key_hash, len(path) - 1)] = tree
        else:
            self._top = tree


def _copy(tree: _Tree) -> _Tree:
    if type(tree) is not _Node:
        return tree
    node = _Node([_copy(child) for child in tree.children], tree.count)
    node.hash = tree.hash
    return node


def _nibble(key_hash: bytes, depth: int) -> int:
    byte = key_hash[depth >> 1]
    return byte & 15 if depth & 1 else byte >> 4


def _position(entries: bytes, key: bytes) -> int:
    """Return the offset of the first entry whose key is not below `key`, which may be shorter."""
    offsets = range(0, len(entries), ENTRY_BYTES)
    return bisect_left(offsets, key, key=lambda at: entries[at : at + HASH_BYTES]) * ENTRY_BYTES


def _slice(leaf: _Tree, bits: int, prefix: int) -> bytes:
    """Return the run of a leaf's entries whose keys start with `prefix`."""
    if leaf is None:
        return b""
    assert type(leaf) is _Leaf
    first = _position(leaf.entries, (prefix << (MAX_BITS - bits)).to_bytes(MAX_BITS // 8, "big"))
    if prefix + 1 == 1 << bits:
        return leaf.entries[first:]
    return leaf.entries[
        first : _position(leaf.entries, ((prefix + 1) << (MAX_BITS - bits)).to_bytes(MAX_BITS // 8, "big"))
    ]


def _grow(entries: bytes | bytearray | memoryview, depth: int) -> _Leaf | _Node:
    """Build the subtree for these sorted entries, `depth` levels below the root."""
    count = len(entries) // ENTRY_BYTES
    if count <= LEAF_ENTRIES:
        return _Leaf(bytes(entries))
    view = memoryview(entries)
    nibbles = bytes(view[depth >> 1 :: ENTRY_BYTES]).translate(_NIBBLES[depth & 1])
    cuts = [bisect_left(nibbles, nibble) * ENTRY_BYTES for nibble in range(17)]
    return _Node([_grow(view[at:end], depth + 1) if at < end else None for at, end in pairwise(cuts)], count)


def _count(tree: _Tree) -> int:
    if type(tree) is _Node:
        return tree.count
    return len(tree.entries) // ENTRY_BYTES if type(tree) is _Leaf else 0


def _hash(tree: _Tree) -> bytes:
    if tree is None:
        return _EMPTY
    if tree.hash is None:
        if type(tree) is _Node:
            tree.hash = hash_tagged(_NODE_CONTEXT, b"".join(map(_hash, tree.children)))
        elif type(tree) is _Leaf:
            tree.hash = hash_tagged(_LEAF_CONTEXT, tree.entries)
    assert tree.hash is not None
    return tree.hash


def _runs(tree: _Tree) -> Iterator[bytes]:
    """Yield the entries below a tree, leaf by leaf."""
    if type(tree) is _Node:
        for child in tree.children:
            yield from _runs(child)
    elif type(tree) is _Leaf:
        yield tree.entries


# --- the walk ---------------------------------------------------------------------------------
# A walk finds where two digests differ by descending both trees, in a few round trips.
#
# The sides alternate. One sends the child hashes of nodes known to differ; the other compares them and
# answers with the next level below each differing child, so each level is sent only once. When few entries
# remain below a prefix, the sender sends a short id for each instead. The last step sends the full (key hash,
# value hash) pairs that the other side lacks.
#
#     initiator                             responder
#     HASHES of depth 8           ->
#                                 <-        HASHES of depth 10 below what differs
#     HASHES of depth 12          ->        ... and so on ...
#                                 <-        IDS of all entries below what differs
#     ENTRIES the peer lacks,
#     WANTS of ids we lack        ->
#                                 <-        ENTRIES that were wanted
#
# **Payloads.** Each `Payload` is a self-contained tuple: the responder keeps no state between payloads, and
# either set may change during the walk. `nodes`, `counts` and `body` total at most `MAX_PAYLOAD_BYTES`.
# Anything more goes in further payloads, which may be sent and answered in any order.
#
#     (stage, salt, bits, width, nodes, counts, body)    four ints, three byte strings
#
#     salt    0..255, chosen by the initiator, copied into every answer. A short hash
#             is 4 bytes of the full hash, starting at byte 16 + salt % 13. The short
#             id of an entry is the xor of its short key hash and short value hash.
#     bits    0..64, even: the length of a prefix
#     nodes   the prefixes, ceil(bits / 8) bytes each, left-aligned, zero-padded,
#             strictly ascending; empty when `bits` is 0, which means the root
#
#     stage        width     counts            body
#     0 HASHES     2, 4, 8   empty             per node, the 2**width short hashes of its children
#                                              `width` bits below; zeros for an empty child
#     1 IDS        0         ids per node      short ids of all its entries, 4 bytes each
#     2 WANTS      0         ids per node      short ids from the receiver's IDS, requested in full
#     3 ENTRIES    0         empty             key hash + value hash, 64 bytes each; bits is 0
#
# HASHES are answered with HASHES, IDS and ENTRIES; IDS with WANTS and ENTRIES; WANTS with ENTRIES; ENTRIES
# with nothing. An answer may be empty. The walk ends when no payload is left to answer.
#
# **Short hashes.** Four bytes collide once in 2**32 comparisons. A collision hides a difference for one walk
# only: the 8-byte roots on every probe still differ, and the next walk uses other bytes. A malicious member
# would need collisions at all 13 offsets at once.
#
# **Bounds.** Answering one payload produces at most `max_replies` payloads and computes at most about 8,000
# hashes. The initiator (`Walk`) descends into at most 16,384 nodes per level and receives at most 16 MiB. The
# next walk finds the remaining differences, once the entries found by this one have been fetched.
#
# **Fan-out** (for 1,000,000 entries, 100 differences and a budget of 29,696 bytes): descending 4 bits costs
# 64 bytes per level and difference. Descending 2 bits costs 16 bytes (32 with 8-byte hashes) but twice the
# messages. When at most 16 nodes differ, messages matter more than bytes, so the walk descends 4 bits. See
# benchmarks/cost_anti_entropy.py. Source: Dynamo (DeCandia et al. 2007), section 4.7.

HASHES: Final = 0
IDS: Final = 1
WANTS: Final = 2
ENTRIES: Final = 3

# Answering a payload of this size takes about 20 ms, which is an acceptable delay for a waiting probe.
MAX_PAYLOAD_BYTES: Final = 32 * 1024
MAX_REPLIES: Final = 32
MAX_NODES_PER_LEVEL: Final = 16_384
MAX_WALK_BYTES: Final = 16 * 1024 * 1024

_SHORT: Final = 4
# Short hashes come from the second half of a hash, because keys below one node share their first bits.
_FIRST_OFFSET: Final = 16
_OFFSETS: Final = HASH_BYTES - _SHORT - _FIRST_OFFSET + 1
_MAX_DIFFERING_NODES: Final = 16
_MAX_IDS: Final = 255
_MAX_SEARCHED: Final = 2 * MAX_PAYLOAD_BYTES // _SHORT  # entries scanned per WANTS payload

DigestEntry = tuple[bytes, bytes]  # key hash, value hash


class Payload(NamedTuple):
    """One message of a walk, in the format described above."""

    stage: int
    salt: int
    bits: int
    width: int
    nodes: bytes
    counts: bytes
    body: bytes


@dataclass(slots=True)
class Step:
    """The result of handling one payload.

    `replies` go back to the peer. `theirs` are the peer's entries whose key we lack or hold with a different
    value (which may be newer). `ours` are our entries that the peer lacks in the same sense.
    """

    replies: list[Payload] = field(default_factory=list)
    theirs: list[DigestEntry] = field(default_factory=list)
    ours: list[DigestEntry] = field(default_factory=list)


class Walk:
    """The initiator's side of a walk. Counts nodes and bytes, and stops at their limits."""

    __slots__ = ("_bytes_left", "_digest", "_max_nodes", "_nodes")

    def __init__(
        self, digest: Digest, max_nodes: int = MAX_NODES_PER_LEVEL, max_bytes: int = MAX_WALK_BYTES
    ) -> None:
        self._digest = digest
        self._max_nodes = max_nodes
        self._nodes: dict[tuple[int, int], int] = {}
        self._bytes_left = max_bytes

    def open(self, salt: int) -> list[Payload]:
        """Return the first payloads. Use a new `salt` for every walk (`rng.getrandbits(8)`)."""
        writer = _Writer(salt % 256, MAX_REPLIES)
        if len(self._digest) <= 16:
            writer.add_ids(self._digest, 0, 0)
        else:
            writer.add_hashes(self._digest, 0, 0, 8 if len(self._digest) > 1024 else 4)
        return writer.finish()

    def receive(self, payload: Payload) -> Step:
        """Handle an answer. Raises `PeerMisbehaved` if it is malformed."""
        _check(payload)
        self._bytes_left -= len(payload.nodes) + len(payload.counts) + len(payload.body)
        if self._bytes_left < 0:
            return Step()
        step = answer(self._digest, payload)
        step.replies = [reply for reply in step.replies if self._affords(reply)]
        return step

    def _affords(self, reply: Payload) -> bool:
        if reply.stage not in (HASHES, IDS):
            return True
        level = reply.stage, reply.bits
        nodes = self._nodes.get(level, 0) + _node_count(reply)
        if nodes > self._max_nodes:
            return False
        self._nodes[level] = nodes
        return True


def answer(digest: Digest, payload: Payload, max_replies: int = MAX_REPLIES) -> Step:
    """Compare a peer's payload with our set. Stateless, and used by both sides of a walk.

    Raises `PeerMisbehaved` if the payload is malformed.
    """
    _check(payload)
    writer = _Writer(payload.salt, max_replies)
    step = Step(ours=writer.ours)
    if payload.stage == HASHES:
        _answer_hashes(digest, payload, writer)
    elif payload.stage == IDS:
        _answer_ids(digest, payload, writer)
    elif payload.stage == WANTS:
        _answer_wants(digest, payload, writer)
    else:
        for at in range(0, len(payload.body), ENTRY_BYTES):
            key_hash = payload.body[at : at + HASH_BYTES]
            value_hash = payload.body[at + HASH_BYTES : at + ENTRY_BYTES]
            if digest.get(key_hash) != value_hash:
                step.theirs.append((key_hash, value_hash))
    step.replies = writer.finish()
    return step


def _answer_hashes(digest: Digest, payload: Payload, writer: _Writer) -> None:
    bits, width, body, offset = payload.bits, payload.width, payload.body, writer.offset
    below = bits + width
    differing = []
    at = 0
    for prefix in _prefixes(payload):
        for child in range(prefix << width, (prefix + 1) << width):
            theirs = body[at : at + _SHORT]
            if digest.hash_at(below, child)[offset : offset + _SHORT] != theirs:
                differing.append((child, theirs))
            at += _SHORT
    few = len(differing) <= _MAX_DIFFERING_NODES
    for child, theirs in differing:
        if writer.full:
            return
        if theirs == bytes(_SHORT):
            for entry in digest.entries_at(below, child):
                if not writer.add_entry(entry):
                    return
        elif digest.count_at(below, child) <= (16 if few else 8) or below + 4 > MAX_BITS:
            writer.add_ids(digest, below, child)
        else:
            writer.add_hashes(digest, below, child, 4 if few else 2)


def _answer_ids(digest: Digest, payload: Payload, writer: _Writer) -> None:
    for prefix, theirs in _ids(payload):
        if writer.full:
            return
        missing = dict.fromkeys(theirs)
        for entry in digest.entries_at(payload.bits, prefix):
            short = _short_id(entry, writer.offset)
            if short in missing:
                del missing[short]
            elif not writer.add_entry(entry):
                return
        if missing:
            writer.add_wants(payload.bits, prefix, list(missing))


def _answer_wants(digest: Digest, payload: Payload, writer: _Writer) -> None:
    left = _MAX_SEARCHED
    for prefix, wanted in _ids(payload):
        # Bound the work that a peer can cause. We only offer ids of small nodes, so skip large ones, and stop
        # after more entries than one IDS payload could describe.
        count = digest.count_at(payload.bits, prefix)
        if not wanted or count > _MAX_IDS:
            continue
        left -= count
        if left < 0:
            return
        for entry in digest.entries_at(payload.bits, prefix):
            if _short_id(entry, writer.offset) in wanted and not writer.add_entry(entry):
                return


class _Writer:
    """Packs replies into a limited number of payloads of bounded size."""

    def __init__(self, salt: int, max_payloads: int) -> None:
        self.offset = _FIRST_OFFSET + salt % _OFFSETS
        self.ours: list[DigestEntry] = []
        self.full = False  # True once something did not fit.
        self._salt = salt
        self._max_payloads = max_payloads
        self._finished: list[Payload] = []
        self._open: dict[tuple[int, int, int], tuple[bytearray, bytearray, bytearray]] = {}

    def add_hashes(self, digest: Digest, bits: int, prefix: int, width: int) -> None:
        children = range(prefix << width, (prefix + 1) << width)
        end = self.offset + _SHORT
        shorts = b"".join([digest.hash_at(bits + width, child)[self.offset : end] for child in children])
        self._add(HASHES, bits, width, _node(bits, prefix), b"", shorts)

    def add_ids(self, digest: Digest, bits: int, prefix: int) -> None:
        shorts = [_short_id(entry, self.offset) for entry in digest.entries_at(bits, prefix)][:_MAX_IDS]
        self._add(IDS, bits, 0, _node(bits, prefix), bytes((len(shorts),)), b"".join(shorts))

    def add_wants(self, bits: int, prefix: int, shorts: list[bytes]) -> None:
        self._add(WANTS, bits, 0, _node(bits, prefix), bytes((len(shorts),)), b"".join(shorts))

    def add_entry(self, entry: bytes) -> bool:
        """Add a whole entry of ours that the peer lacks; return whether there was room."""
        if not self._add(ENTRIES, 0, 0, b"", b"", entry):
            return False
        self.ours.append((entry[:HASH_BYTES], entry[HASH_BYTES:]))
        return True

    def _add(self, stage: int, bits: int, width: int, node: bytes, count: bytes, body: bytes) -> bool:
        form = stage, bits, width
        parts = self._open.get(form)
        if parts is not None:
            length = sum(map(len, parts)) + len(node) + len(count) + len(body)
            if length > MAX_PAYLOAD_BYTES:
                self._close(form)
                parts = None
        if parts is None:
            if len(self._finished) + len(self._open) >= self._max_payloads:
                self.full = True
                return False
            parts = self._open[form] = bytearray(), bytearray(), bytearray()
        for part, addition in zip(parts, (node, count, body)):
            part += addition
        return True

    def _close(self, form: tuple[int, int, int]) -> None:
        stage, bits, width = form
        nodes, counts, body = self._open.pop(form)
        self._finished.append(
            Payload(stage, self._salt, bits, width, bytes(nodes), bytes(counts), bytes(body))
        )

    def finish(self) -> list[Payload]:
        for form in list(self._open):
            self._close(form)
        return self._finished


def _node(bits: int, prefix: int) -> bytes:
    length = (bits + 7) // 8
    return (prefix << (length * 8 - bits)).to_bytes(length, "big")


def _node_count(payload: Payload) -> int:
    return len(payload.nodes) // ((payload.bits + 7) // 8) if payload.bits else 1


def _prefixes(payload: Payload) -> Iterator[int]:
    """Yield the prefixes of a payload. Raises `PeerMisbehaved` unless they are ascending."""
    if payload.bits == 0:
        yield 0
        return
    length = (payload.bits + 7) // 8
    spare = length * 8 - payload.bits
    last = -1
    for at in range(0, len(payload.nodes), length):
        aligned = int.from_bytes(payload.nodes[at : at + length], "big")
        prefix = aligned >> spare
        if prefix << spare != aligned or prefix <= last:
            raise PeerMisbehaved("the prefixes of a catalog comparison are not zero-padded and ascending")
        last = prefix
        yield prefix


def _ids(payload: Payload) -> Iterator[tuple[int, list[bytes]]]:
    at = 0
    for prefix, count in zip(_prefixes(payload), payload.counts):
        yield prefix, [payload.body[i : i + _SHORT] for i in range(at, at + count * _SHORT, _SHORT)]
        at += count * _SHORT


def _short_id(entry: bytes, offset: int) -> bytes:
    key = int.from_bytes(entry[offset : offset + _SHORT], "big")
    value = int.from_bytes(entry[HASH_BYTES + offset : HASH_BYTES + offset + _SHORT], "big")
    return (key ^ value).to_bytes(_SHORT, "big")


def _check(payload: Any) -> None:
    """Raise `PeerMisbehaved` unless the types, ranges and lengths in a payload are consistent."""
    if not isinstance(payload, tuple) or len(payload) != 7:
        raise PeerMisbehaved("a catalog comparison message does not have seven fields")
    stage, salt, bits, width, nodes, counts, body = payload
    for number, highest in ((stage, ENTRIES), (salt, 255), (bits, MAX_BITS), (width, 8)):
        if type(number) is not int or not 0 <= number <= highest:
            raise PeerMisbehaved("a number in a catalog comparison message is out of range")
    for part in (nodes, counts, body):
        if type(part) is not bytes:
            raise PeerMisbehaved("a bytes field of a catalog comparison message has the wrong type")
    if len(nodes) + len(counts) + len(body) > MAX_PAYLOAD_BYTES:
        raise PeerMisbehaved("a catalog comparison message is too long")
    length = (bits + 7) // 8
    if bits % 2 or (len(nodes) % length or not nodes if bits else nodes):
        raise PeerMisbehaved("the prefixes of a catalog comparison have an invalid length")
    node_count = len(nodes) // length if bits else 1
    if stage == HASHES:
        fits = (
            width in (2, 4, 8)
            and bits + width <= MAX_BITS
            and not counts
            and len(body) == (node_count << width) * _SHORT
        )
    elif stage == ENTRIES:
        fits = bits == 0 and width == 0 and not counts and len(body) % ENTRY_BYTES == 0
    else:
        fits = width == 0 and len(counts) == node_count and len(body) == sum(counts) * _SHORT
    if not fits:
        raise PeerMisbehaved("the fields of a catalog comparison message are inconsistent")
