"""Decide which of the eligible peers should hold an artifact.

A peer wants an artifact that it may receive if (a) its role wants the kind or one of its filters matches, (b)
it was chosen as a holder because (a) yields too few copies, or (c) it was requested there. Each peer decides
locally from the same node metadata, and all reach the same answer: weighted rendezvous hashing needs
no coordination, and when a member leaves only its copies move. *Incumbents*, which already hold the
artifact, come before the hash, so nothing moves when a member joins. An absent holder that repair
waits for (`replicas/redundancy/absent_holders.py`) keeps its place.

Copies are counted per failure domain. A storage group is one domain, and the origin's own domain does not
count. In a storage group one live member pulls the file, and the others expose it from the shared disk.
If no holder would be outside the origin's zone, one lasting node outside it is chosen in addition.

Members may *release* a version that they would otherwise want, because it is outranked (`ranking.py`) or
beyond their `keep:`. The same ranking then says which of them stay its *keepers*: see `Census.of_keepers`.

Source: Schindelhauer and Schomaker 2005, "Weighted distributed hash tables" (the logarithmic method).
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import lru_cache
from itertools import islice
from math import log

from ringgossip._base.bounded import put_newest
from ringgossip._base.frozen import frozen
from ringgossip._base.text import names_text
from ringgossip.content.record import Record
from ringgossip.content.sidecars import subject_of
from ringgossip.filters import Filter
from ringgossip.identity import PeerId
from ringgossip.identity.readers import Reader
from ringgossip.kinds import KINDS
from ringgossip.protocol.policy.eligibility import CODES, Candidate, No, Verdict, may_receive
from ringgossip.protocol.policy.weights import holder_worth

_MASK = 2**64 - 1
_MAX_CHOSEN = 256  # artifacts whose ranking is cached
_MAX_NARROWED = 64  # combinations of matching filters whose census is cached

Incumbents = tuple[tuple[PeerId, int], ...]  # the holders of an artifact, each with its highest sequence


@frozen
class Wanted:
    """A verdict that an artifact is wanted; truthy. `why` is `role`, `holder` or `asked`."""

    why: str
    sentence: str

    def __bool__(self) -> bool:
        return True


def wanted_kinds(peer: Candidate) -> tuple[str, ...]:
    """Return the kinds that a peer pulls automatically: its `want:`, or else its role's defaults."""
    if peer.want is not None:
        return peer.want
    if peer.role == "coordinator":
        # A coordinator keeps whatever it receives; there is no other reason to set `receive:` on one.
        return peer.receive or ()
    role = "training" if peer.trains else peer.role
    return tuple(kind.name for kind in KINDS.values() if role in kind.wanted_by)


def wants_some(peer: Candidate, kind: str) -> bool:
    """Return whether a peer wants a whole kind, or has a filter for it, as `--deliver` makes."""
    return kind in wanted_kinds(peer) or any(wanted.kind == kind for wanted in peer.filters)


def is_spot(peer: Candidate, kind: str) -> bool:
    """Return whether a peer is ephemeral and would hold live databases of this kind only as a backup."""
    return peer.ephemeral and KINDS[kind].live and kind not in wanted_kinds(peer)


def _why_taken(peer: Candidate) -> str:
    """Return a phrase that explains why a peer pulls a kind automatically."""
    # Metadata lists the resulting kinds whether or not `want:` was set, and omits kinds that the node does
    # not know. So compare with the role's defaults.
    refuses = peer.refuses or {}
    usual = [kind for kind in wanted_kinds(replace(peer, want=None)) if refuses.get(kind) != "unknown_kind"]
    if peer.want is None or list(peer.want) == usual:
        if "training" in peer.role:
            return "as a training node it takes"
        named = " (one of `priority_nodes`, which count as training nodes)" if peer.trains else ""
        return f"as a {peer.role} node{named} it takes"
    if peer.role == "coordinator":
        return "a coordinator, but its `receive:` or `want:` names"
    return "its `want:` names"


def first_match(filters: Iterable[Filter], record: Record) -> Filter | None:
    """Return the first filter that a version passes. Sidecars pass with their file."""
    of_kind = [each for each in filters if each.kind == record.kind]
    if not of_kind:
        return None
    name, metadata = subject_of(record.name), record.metadata
    return next((each for each in of_kind if each.matches(record.kind, name, metadata)), None)


def selects(peer: Candidate, record: Record) -> bool:
    """Return whether a peer's role, `want:` or filters select a version, regardless of all other rules."""
    return record.kind in wanted_kinds(peer) or first_match(peer.filters, record) is not None


def by_filter(name: str, matched: Filter) -> Wanted:
    """Return the verdict for a node that wants an artifact because of a filter."""
    return Wanted("role", f"{name}: its `want:` or `deliver:` names {matched}")


def rendezvous(key: bytes, peer: PeerId, weight: float) -> float:
    """Return the rendezvous score of `peer` for an artifact; the highest score wins.

    The chance of winning is proportional to `weight`. `key` and the peer id are already hashes, so mixing 64
    bits of each is enough, and 40 times faster than hashing them again. Two machines whose logarithms differ
    in the last bit disagree about one artifact in 10^15, at the cost of one extra copy.
    """
    return -weight / _draw(key, peer)


@lru_cache(maxsize=4096)  # the same few pairs are scored repeatedly
def _draw(key: bytes, peer: PeerId) -> float:
    """Return the logarithm of a pseudorandom number in (0, 1) derived from `key` and `peer`."""
    mixed = (int.from_bytes(key[:8], "big") ^ int.from_bytes(peer[:8], "big")) & _MASK
    # The splitmix64 finalizer (Steele, Lea, Flood 2014), twice: one round leaves similar inputs correlated.
    for _ in range(2):
        mixed = ((mixed ^ (mixed >> 30)) * 0xBF58476D1CE4E5B9) & _MASK
        mixed = ((mixed ^ (mixed >> 27)) * 0x94D049BB133111EB) & _MASK
        mixed = (mixed ^ (mixed >> 31)) + 0x9E3779B97F4A7C15 & _MASK
    return log((mixed + 0.5) / 2**64)


class Census:
    """Computes which members want artifacts of one kind. Rebuilt when any metadata changes.

    Peers agree if they have the same metadata and the same `copies` setting. Otherwise an artifact gets too
    many or too few copies, which the comparison of holdings reveals.

    `members` are those whose copies count: reachable, or lost too recently to justify moving data.
    `matched` has the members that want the artifacts in question because of a filter, and `barred`
    those that may not read them, with the reason code: see `narrowed`. For `releasing`, see `of_keepers`.
    """

    def __init__(
        self,
        kind: str,
        members: Iterable[Candidate],
        copies: int,
        matched: Iterable[tuple[PeerId, Filter]] = (),
        barred: Iterable[tuple[PeerId, str]] = (),
        releasing: frozenset[PeerId] = frozenset(),
    ) -> None:
        self.releasing = releasing
        self._matched = dict(matched)
        self._barred = dict(barred)
        self.kind = kind
        self.copies = copies
        self._members = {member.peer: member for member in members}
        # Sort, so that the result does not depend on the order in which members joined.
        order = sorted(self._members.values(), key=lambda member: member.peer)
        self._by_name = {member.name: member for member in order}
        eligible = [
            member for member in order if may_receive(member, kind) and member.peer not in self._barred
        ]
        self._takers = [member for member in eligible if self._takes(member)]
        # The members that would release an outranked version, also if their disks accept nothing just now.
        self.rankers = frozenset(
            member.peer for member in order if kind in member.ranks and self._takes(member)
        )
        self.limiters = frozenset(member.peer for member in order if kind in member.limits)
        self._enrolled_consumers = {
            member.name
            for member in order
            if member.enrolled and (self._takes(member) or member.peer in releasing)
        }
        # The members that want only a part of the kind, by their filters; many have the same.
        self._selective: dict[tuple[Filter, ...], list[PeerId]] = {}
        for member in eligible:
            if member.filters and kind not in wanted_kinds(member):
                self._selective.setdefault(member.filters, []).append(member.peer)
        # The members that may not read everything, by their restrictions; all of one token have the same.
        self._restricted: dict[Reader, list[PeerId]] = {}
        for member in order:
            if member.reader is not None and not member.reader.may_read_kind(kind):
                self._restricted.setdefault(member.reader._replace(name=""), []).append(member.peer)
        self._narrowed: dict[object, Census] = {}
        self._taken = {member.place for member in self._takers}
        self._ranked: dict[bytes, list[Candidate]] = {}  # cache of `_by_hash`, by key hash
        # Cache of the verdict for each member whose role wants this kind; it holds for every artifact.
        self._by_role: dict[PeerId, Wanted] = {}
        self._spare = [
            (member, holder_worth(member).value) for member in eligible if member.place not in self._taken
        ]
        self._spots = {member.peer for member in eligible if is_spot(member, kind)}
        if releasing:  # No holder may remove its copy because of those on ephemeral nodes.
            self._taken = {member.place for member in self._takers if not member.ephemeral}
            self._spots = {member.peer for member in eligible if member.ephemeral}
        steady = [member for member in eligible if member.peer not in self._spots]
        # The zones with no taker outside them, and those among them with no lasting node outside either.
        zones = {member.zone for member in order}
        takers = {member.zone for member in self._takers}
        lasting = {member.zone for member in eligible if not member.ephemeral}
        self._exposed = {zone for zone in zones if zone and copies and takers <= {"", zone}}
        self._confined = {zone for zone in self._exposed if lasting <= {"", zone}}
        self._steady = {member.place for member in steady} if len(steady) < len(eligible) else None

    def _takes(self, member: Candidate) -> bool:
        is_selected = member.peer in self._matched or self.kind in wanted_kinds(member)
        return is_selected and member.peer not in self.releasing

    def narrowed(self, record: Record) -> "Census":
        """Return the census for one version, given the members' filters and read rights."""
        if not self._selective and not self._restricted:
            return self
        matched = tuple(
            (peer, found)
            for filters, peers in self._selective.items()
            if (found := first_match(filters, record)) is not None
            for peer in peers
        )
        codes = tuple(reader.refusal(self.kind, record.name) for reader in self._restricted)
        if not matched and not any(codes):
            return self
        if (matched, codes) not in self._narrowed:
            groups = zip(self._restricted.values(), codes, strict=True)
            barred = [(peer, code) for peers, code in groups if code for peer in peers]
            census = Census(self.kind, self.members(), self.copies, matched, barred)
            put_newest(self._narrowed, (matched, codes), census, _MAX_NARROWED)
        return self._narrowed[matched, codes]

    def of_keepers(self, releasing: frozenset[PeerId]) -> "Census":
        """Return this census for a version that the members in `releasing` would rather not hold.

        Its `holders` keep the version, so that all others can remove theirs at once. Lasting members that
        want it anyway count first. The rest of `copies`, which is at least 1 here, are chosen like any backup
        holders, so those that have the version come first. One keeper is an enrolled node if an enrolled node
        releases the version: token nodes are trusted less, and must not be left with all copies.
        """
        if not releasing:
            return self
        if releasing not in self._narrowed:
            matched, barred = self._matched.items(), self._barred.items()
            census = Census(self.kind, self.members(), max(1, self.copies), matched, barred, releasing)
            put_newest(self._narrowed, releasing, census, _MAX_NARROWED)
        return self._narrowed[releasing]

    def rank_holders(
        self, key: bytes, origin: str, holders: Iterable[Candidate], incumbents: Incumbents = ()
    ) -> list[Candidate]:
        """Order the holders of a version as its keepers, the best first. Call it on `of_keepers`.

        A holder that releases the version relies only on those before it, so no two rely on each other. The
        order is that of `chosen`, with two differences. A full disk that has the version can keep it. And the
        hash has no weights: those follow the free space, which changes while the holders evict.
        """
        held = dict(incumbents)
        ranked = sorted(
            holders,
            key=lambda member: (
                member.peer in self.releasing,
                member.ephemeral,
                -held.get(member.peer, 0),
                member.crowded,
                member.crowded and not may_receive(member, self.kind),
                -rendezvous(key, member.peer, 1.0),
            ),
        )
        if self.needs_enrolled_keeper(origin, ranked):
            best = next((member for member in ranked if member.enrolled), None)
            ranked.sort(key=lambda member: member is not best)
        return ranked

    def needs_enrolled_keeper(self, origin: str, holders: Iterable[Candidate]) -> bool:
        """Return whether several enrolled nodes besides its author hold a version, or would without a limit.

        Those that have evicted it still count, or the last would follow them. A single trainer among token
        nodes has to rely on those.
        """
        enrolled = self._enrolled_consumers | {member.name for member in holders if member.enrolled}
        return len(enrolled - {origin}) > 1

    def members(self) -> Iterable[Candidate]:
        """Return the members whose copies count."""
        return self._members.values()

    def missing(self, origin: str) -> int:
        """Return how many holders must be chosen in addition to those whose role wants the kind."""
        home = self._by_name.get(origin)
        taken = len(self._taken) - (home is not None and home.place in self._taken)
        return max(0, self.copies - taken)

    def without_spots(self, copies: int, but: Iterable[str]) -> int:
        """Cap `copies` at the number of non-spot failure domains, excluding those of the nodes in `but`."""
        if self._steady is None:
            return copies
        own = {self._by_name[name].place for name in but if name in self._by_name}
        return min(copies, len(self._steady) - len(own & self._steady))

    def may_need_backups(self) -> bool:
        """Return whether holders might be chosen, even if an author and one more taker did not count."""
        return len(self._taken) < self.copies + 2 or bool(self._exposed or self.releasing)

    def chosen(
        self, key: bytes, origin: str, incumbents: Incumbents = (), awaited: Sequence[PeerId] = ()
    ) -> Sequence[Candidate]:
        """Return the peers chosen to hold the artifact with key hash `key`, best first."""
        found = self._best(key, origin, incumbents)
        kept_places = sum(peer not in self._members for peer in awaited)  # The others still count here.
        if not kept_places:
            return found
        held, open_places = dict(incumbents), self.missing(origin) - kept_places
        return [member for index, member in enumerate(found) if member.peer in held or index < open_places]

    def _best(self, key: bytes, origin: str, incumbents: Incumbents) -> Sequence[Candidate]:
        missing = self.missing(origin)
        home = self._by_name.get(origin)
        exposed_zone = home.zone if home is not None and home.zone in self._exposed else ""
        if not (missing or exposed_zone or self.releasing):
            return ()
        held = dict(incumbents)
        # Lasting nodes first, among them the holders of the latest versions, then those that have a use for
        # the name, and then by hash.
        ranked = sorted(
            self._by_hash(key),
            key=lambda member: (
                member.peer in self._spots,
                -held.get(member.peer, 0),
                member.peer not in self.releasing,
            ),
        )
        used = set() if home is None else {home.place}
        found: list[Candidate] = []
        if self.releasing and not any(taker.enrolled and taker.place not in used for taker in self._takers):
            enrolled = (member for member in ranked if member.enrolled and member.peer in self.releasing)
            found += islice((member for member in enrolled if member.place not in used), 1)
            used.update(member.place for member in found)
            missing += sum(member.ephemeral for member in found)
        for member in ranked:
            if len(found) >= missing:
                break
            if member.place not in used:
                used.add(member.place)
                found.append(member)
        if exposed_zone and not any(member.is_outside(exposed_zone) for member in found):
            lasting = (member for member in ranked if not member.ephemeral and member.place not in used)
            found += islice((member for member in lasting if member.is_outside(exposed_zone)), 1)
        return found

    def _by_hash(self, key: bytes) -> list[Candidate]:
        """Return the members that may be chosen, the highest rendezvous score first."""
        if key not in self._ranked:
            scores = ((rendezvous(key, member.peer, worth), member.peer) for member, worth in self._spare)
            ranked = [self._members[peer] for _, peer in sorted(scores, reverse=True)]
            put_newest(self._ranked, key, ranked, _MAX_CHOSEN)
        return self._ranked[key]

    def is_confined(self, zone: str) -> bool:
        """Return whether no node outside a zone takes this kind, and no lasting one there may hold it."""
        return zone in self._confined

    def holders(
        self, key: bytes, origin: str, incumbents: Incumbents = (), awaited: Sequence[PeerId] = ()
    ) -> list[Candidate]:
        """Return all peers that should pull the artifact: one per shared disk, and never the origin."""
        home = self._by_name.get(origin)
        takers = [
            member
            for member in self._takers
            if member.name != origin
            and self._puller(member, key) is member
            and (member.storage_group is None or home is None or member.place != home.place)
        ]
        return [*takers, *self.chosen(key, origin, incumbents, awaited)]

    def wanting(
        self,
        me: PeerId,
        key: bytes,
        origin: str,
        asked: bool = False,
        incumbents: Incumbents = (),
        awaited: Sequence[PeerId] = (),
    ) -> Wanted | Verdict:
        """Return why member `me` wants an artifact, or why not. `asked`: it was requested there."""
        own = self._members[me]
        if (code := self._barred.get(me)) and own.name != origin:
            return No(code, f"{own.name}: {CODES[code]}")
        verdict = may_receive(own, self.kind)
        if not verdict:
            return verdict
        home = self._by_name.get(origin)
        shares_disk = own.storage_group is not None and home is not None and home.place == own.place
        if shares_disk and not (asked and home is own):  # an author may lack its own version
            return No("storage_group", f"{own.name} reads the disk of {origin}, where the file is stored")
        if asked:
            return Wanted("asked", f"{own.name} was asked to get it, by a user there or another peer")
        if self._takes(own):
            return self._wanting_as_taker(own, key)
        return self._wanting_as_backup(own, key, origin, incumbents, awaited)

    def _wanting_as_taker(self, own: Candidate, key: bytes) -> Wanted | Verdict:
        puller = self._puller(own, key)
        if puller is not own:
            return No("storage_group", f"{puller.name} pulls it to the disk that {own.name} shares")
        if own.peer in self._matched:
            return by_filter(own.name, self._matched[own.peer])
        if own.peer not in self._by_role:
            self._by_role[own.peer] = Wanted("role", f"{own.name}: {_why_taken(own)} {self.kind}")
        return self._by_role[own.peer]

    def _wanting_as_backup(
        self, own: Candidate, key: bytes, origin: str, incumbents: Incumbents, awaited: Sequence[PeerId]
    ) -> Wanted | Verdict:
        holders = self.holders(key, origin, incumbents, awaited)
        sharing = next((member for member in holders if member.place == own.place), None)
        if sharing is own:
            if self.releasing:
                which = "a backup copy"
            elif own in self.chosen(key, origin, incumbents, awaited)[self.missing(origin) :]:
                which = f"a copy outside the zone of {origin}"
            elif self.copies == 1:
                which = "the copy that is wanted"
            else:
                which = f"one of the {self.copies} copies that are wanted"
            return Wanted("holder", f"{own.name} was chosen to hold {which}")
        if sharing is not None:
            return No("storage_group", f"{sharing.name} pulls it to the disk that {own.name} shares")
        names = names_text([member.name for member in holders])
        others = "no copies are wanted" if not self.copies else "no node may hold the copies that are wanted"
        if names:
            others = f"was not chosen to hold a copy: {names} {'gets' if len(holders) == 1 else 'get'} it"
        if own.peer in self.releasing:
            return No("not_wanted", f"{own.name} needs no copy, and {others}")
        parts = " and ".join(str(each) for each in own.filters if each.kind == self.kind)
        pulls = f"pulls only {parts}" if parts else f"does not pull {self.kind}"
        return No("not_wanted", f"{own.name} {pulls} automatically, and {others}")

    def _puller(self, own: Candidate, key: bytes) -> Candidate:
        """Return the member of a storage group that pulls; chosen by hash to spread the load."""
        if own.storage_group is None:
            return own
        sharing = [member for member in self._takers if member.place == own.place]
        return max(sharing, key=lambda member: (rendezvous(key, member.peer, 1.0), member.peer))
