"""Decide which of the eligible peers should hold an artifact.

A peer wants an artifact that it may receive if (a) it is a taker: its role wants the kind, or one of its
filters matches, (b) it was chosen as a backup holder because the takers are too few, or (c) it was requested
there. Each peer decides locally from the same node metadata, and all reach the same answer: weighted
rendezvous hashing needs no coordination, and when a member leaves only its copies move. The incumbents, which
already hold the artifact, come before the hash, so nothing moves when a member joins. No member is chosen
instead of an `awaited` one: an absent holder that repair waits for (`replicas/holdings/absent_holders.py`).

Copies are counted per failure domain. A storage group is one domain, and the origin's own domain does not
count. In a storage group one live member pulls the file, and the others expose it from the shared disk.
If no holder would be outside the origin's zone, one lasting node outside it is chosen in addition.

Members may release a version that they would otherwise want, because it is outranked
(`outranked_versions.py`) or beyond their `keep:`. The same ranking then chooses its keepers (`of_keepers`).
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import cached_property

from ringgossip._base.bounded import put_newest
from ringgossip._base.frozen import frozen
from ringgossip._base.text import names_text
from ringgossip._base.tree_names import is_pack, is_tree_part
from ringgossip.content.batches import is_batch
from ringgossip.content.record import Record
from ringgossip.content.sidecars import subject_of
from ringgossip.filters import Filter, InnerExclusions, Skipping
from ringgossip.identity import PeerId
from ringgossip.identity.readers import Reader
from ringgossip.kinds import KINDS
from ringgossip.protocol.policy.receiving_rules import CODES, Candidate, Eligibility, Refusal, may_receive
from ringgossip.protocol.policy.rendezvous_hashing import rendezvous
from ringgossip.protocol.policy.weights import holder_worth

_MAX_RANKED = 256  # artifacts whose ranking is cached
_MAX_NARROWED = 64  # combinations of matching filters whose census is cached

Incumbents = tuple[tuple[PeerId, int], ...]  # the holders of an artifact, each with its highest sequence
_Domain = tuple[str, str | PeerId]  # a failure domain: one peer, or one storage group


@frozen
class WantedBecause:
    """A verdict that an artifact is wanted; truthy. `why` is `role`, `holder` or `asked`."""

    why: str
    sentence: str

    def __bool__(self) -> bool:
        return True


def refusal_code(verdict: WantedBecause | Eligibility) -> str:
    """Return the reason code of a refusal; empty for any other verdict."""
    return verdict.code if isinstance(verdict, Refusal) else ""


def wanted_kinds(peer: Candidate) -> tuple[str, ...]:
    """Return the kinds that a peer pulls automatically: its `want:`, or else its role's defaults."""
    if peer.want is not None:
        return peer.want
    if peer.role == "coordinator":
        # A coordinator keeps whatever it receives; there is no other reason to set `receive:` on one.
        return peer.receive or ()
    role = "training" if peer.trains else peer.role
    return tuple(kind.name for kind in KINDS.values() if role in kind.wanted_by)


def with_narrowed_role(me: Candidate, *, collects: bool) -> Candidate:
    """Return this node without those kinds of its role of which `deliver:` takes only a part.

    An evaluator that delivers `checkpoint-*00` must not download every model because its role says so.
    `want:` and a coordinator's `receive:` are no defaults, and the collector needs all games.
    """
    if me.want is not None or me.role == "coordinator":
        return me
    rules = [wanted for wanted in me.filters if wanted.delivers]
    taken_whole = {rule.kind for rule in rules if rule.match == "*" and not rule.exclude}
    narrowed = {rule.kind for rule in rules} - taken_whole
    if collects:
        narrowed = {kind for kind in narrowed if not KINDS[kind].rescues_games}
    if narrowed.isdisjoint(wanted_kinds(me)):
        return me
    return replace(me, want=tuple(kind for kind in wanted_kinds(me) if kind not in narrowed))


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
    role_kinds = wanted_kinds(replace(peer, want=None))
    default_kinds = [kind for kind in role_kinds if refuses.get(kind) != "unknown_kind"]
    delivered = {wanted.kind for wanted in peer.filters if wanted.delivers}
    if peer.want is None or set(default_kinds) - delivered <= set(peer.want) <= set(default_kinds):
        if "training" in peer.role:
            return "as a training node it takes"
        if peer.trains:
            return f"as a {peer.role} node (one of `priority_nodes`, which count as training nodes) it takes"
        return f"as a {peer.role} node it takes"
    if peer.role == "coordinator":
        return "a coordinator, but its `receive:` or `want:` names"
    return "its `want:` names"


def inbox_filter(filters: Iterable[Filter], kind: str) -> Filter | None:
    """Return the first filter of an inbox for a kind. It takes every batch, and chooses among the items."""
    return next((wanted for wanted in filters if wanted.is_inbox and wanted.kind == kind), None)


def first_match(filters: Iterable[Filter], record: Record) -> Filter | None:
    """Return the first filter that a version passes. Sidecars pass with their file."""
    if is_batch(record.name):
        return inbox_filter(filters, record.kind)
    filters_of_kind = [wanted for wanted in filters if wanted.kind == record.kind]
    if not filters_of_kind:
        return None
    if is_tree_part(record.name):
        return next((wanted for wanted in filters_of_kind if _takes_tree_part(wanted, record)), None)
    name = subject_of(record.name)
    metadata = record.metadata
    for wanted in filters_of_kind:
        if wanted.matches(record.kind, name, metadata):
            return wanted
    return None


def _takes_tree_part(wanted: Filter, record: Record) -> bool:
    """A name does not show which files a pack has. A reader that selects some requests their packs."""
    is_selective = wanted.delivers and (wanted.match != "*" or bool(wanted.exclude))
    if is_selective and is_pack(record.name):
        return False
    return wanted._replace(match="*", exclude=()).matches(record.kind, record.name, record.metadata)


def selects(peer: Candidate, record: Record) -> bool:
    """Return whether a peer's role, `want:` or filters select a version, regardless of all other rules."""
    takes_kind = record.kind in wanted_kinds(peer) and not is_batch(record.name)
    return takes_kind or first_match(peer.filters, record) is not None


def skipping(peer: Candidate, record: Record) -> Skipping | None:
    """Return the files that a peer may skip of a folder that it takes; None if it takes all, or nothing.

    The nodes of a storage group share one download, which must be whole.
    """
    is_author = peer.name == record.origin
    if not record.is_folder or is_author or peer.storage_group or record.kind in wanted_kinds(peer):
        return None
    rules = [wanted for wanted in peer.filters if wanted.matches(record.kind, record.name, record.metadata)]
    if not rules or not all(rule.may_skip_inside(record.name) for rule in rules):
        return None
    return Skipping(tuple(InnerExclusions(rule.exclude, (record.name.removesuffix("/"),)) for rule in rules))


def skips_part_of(peer: Candidate, record: Record) -> bool:
    """Return whether a peer's `deliver:` rules exclude a file, or may exclude files of a folder.

    If that peer stores the version in full, it does so only as a backup for other nodes.
    """
    if selects(peer, record):
        return skipping(peer, record) is not None
    if is_pack(record.name):
        return any(wanted.delivers and wanted.kind == record.kind for wanted in peer.filters)
    without_exclude = (wanted._replace(exclude=()) for wanted in peer.filters if wanted.delivers)
    return any(wanted.matches(record.kind, record.name, record.metadata) for wanted in without_exclude)


def wanted_by_filter(name: str, matched: Filter) -> WantedBecause:
    """Return the verdict for a node that wants an artifact because of a filter."""
    return WantedBecause("role", f"{name}: its `want:` or `deliver:` names {matched}")


def _group_by_filters(members: Iterable[Candidate], kind: str) -> dict[tuple[Filter, ...], list[PeerId]]:
    """Group the members that want only a part of a kind by their filters. Many have the same."""
    groups: dict[tuple[Filter, ...], list[PeerId]] = {}
    for member in members:
        if member.filters and kind not in wanted_kinds(member):
            groups.setdefault(member.filters, []).append(member.peer)
    return groups


def _group_by_read_rights(members: Iterable[Candidate], kind: str) -> dict[Reader, list[PeerId]]:
    """Group the members that may not read all of a kind by their rights. Those of one token have the same."""
    groups: dict[Reader, list[PeerId]] = {}
    for member in members:
        if member.reader is not None and not member.reader.may_read_kind(kind):
            rights = member.reader._replace(name="")
            groups.setdefault(rights, []).append(member.peer)
    return groups


def _zones_with_none_outside(zones: set[str], members: Iterable[Candidate]) -> set[str]:
    """Return those of `zones` outside which none of `members` is. A member without a zone does not count."""
    occupied = {member.zone for member in members if member.zone}
    return {zone for zone in zones if occupied.issubset({zone})}


def _first_lasting_outside(
    zone: str, ranked: Iterable[Candidate], used_domains: set[_Domain]
) -> Candidate | None:
    """Return the first member outside a zone that is not ephemeral, and whose failure domain is unused."""
    for member in ranked:
        if not member.ephemeral and member.failure_domain not in used_domains and member.is_outside(zone):
            return member
    return None


class Census:
    """Computes which members want artifacts of one kind. Rebuilt when any metadata changes.

    Peers agree if they have the same metadata and the same `copies` setting. Otherwise an artifact gets too
    many or too few copies, which the comparison of holdings reveals.

    `members` are those whose copies count: reachable, or lost too recently to justify moving data.
    `matched` has the members that want the artifacts in question because of a filter, and `barred`
    those that may not read them, with the reason code: see `for_version`. For `releasing`, see `of_keepers`.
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
        self.kind = kind
        self.copies = copies
        self.releasing = releasing
        self._matched_filters = dict(matched)
        self._read_refusals = dict(barred)
        self._members = {member.peer: member for member in members}
        # Sort, so that the result does not depend on the order in which members joined.
        everyone = sorted(self._members.values(), key=lambda member: member.peer)
        self._by_name = {member.name: member for member in everyone}
        eligible = [
            member
            for member in everyone
            if may_receive(member, kind) and member.peer not in self._read_refusals
        ]
        self._takers = [member for member in eligible if self._takes(member)]
        self._peers_by_filters = _group_by_filters(eligible, kind)
        self._peers_by_read_rights = _group_by_read_rights(everyone, kind)

        # The members that would release an outranked version, also if their disks accept nothing just now.
        self.releasing_if_outranked = frozenset(
            member.peer for member in everyone if kind in member.ranked_kinds and self._takes(member)
        )
        # The members that have reached a limit of their `keep:`.
        self.at_keep_limit = frozenset(
            member.peer for member in everyone if kind in member.kinds_at_keep_limit
        )
        self._enrolled_consumers = {
            member.name
            for member in everyone
            if member.enrolled and (self._takes(member) or member.peer in releasing)
        }

        # Backup holders are chosen from the failure domains that have no taker, and spot nodes come last.
        taker_domains = {member.failure_domain for member in self._takers}
        self._backup_weights = {
            member.peer: holder_worth(member).value
            for member in eligible
            if member.failure_domain not in taker_domains
        }
        if releasing:  # No holder may remove its copy because of those on ephemeral nodes.
            self._counted_domains = {member.failure_domain for member in self._takers if not member.ephemeral}
            self._spots = {member.peer for member in eligible if member.ephemeral}
        else:
            self._counted_domains = taker_domains
            self._spots = {member.peer for member in eligible if is_spot(member, kind)}
        self._non_spot_domains: set[_Domain] = set()  # needed only if there are spot nodes
        if self._spots:
            self._non_spot_domains = {
                member.failure_domain for member in eligible if member.peer not in self._spots
            }

        # If no taker is outside an author's zone, a lasting node outside it gets a copy, if there is one.
        self._zones_needing_outside_copy: set[str] = set()
        if copies:
            zones = {member.zone for member in everyone if member.zone}
            self._zones_needing_outside_copy = _zones_with_none_outside(zones, self._takers)
        lasting = [member for member in eligible if not member.ephemeral]
        self._confined_zones = _zones_with_none_outside(self._zones_needing_outside_copy, lasting)

        self._narrowed: dict[object, Census] = {}  # cache of `for_version` and `of_keepers`
        self._ranked: dict[bytes, list[Candidate]] = {}  # cache of `_backups_by_hash`, by key hash
        # Cache of the verdict for each member whose role wants this kind; it holds for every artifact.
        self._role_verdicts: dict[PeerId, WantedBecause] = {}

    def _takes(self, member: Candidate) -> bool:
        """Return whether a member wants these artifacts for itself, without being chosen or asked."""
        is_selected = member.peer in self._matched_filters or self.kind in wanted_kinds(member)
        return is_selected and member.peer not in self.releasing

    def for_version(self, record: Record) -> Census:
        """Return the census for one version, given the members' filters and read rights."""
        if is_batch(record.name):
            return self._of_inboxes
        if not self._peers_by_filters and not self._peers_by_read_rights:
            return self
        matched = self._filter_matches(record)
        refusal_codes = tuple(rights.refusal(self.kind, record.name) for rights in self._peers_by_read_rights)
        if not matched and not any(refusal_codes):
            return self
        cache_key = matched, refusal_codes
        if cache_key not in self._narrowed:
            barred: list[tuple[PeerId, str]] = []
            for peers, code in zip(self._peers_by_read_rights.values(), refusal_codes, strict=True):
                if code:
                    barred += [(peer, code) for peer in peers]
            census = Census(self.kind, self.members(), self.copies, matched, barred)
            put_newest(self._narrowed, cache_key, census, _MAX_NARROWED)
        return self._narrowed[cache_key]

    @cached_property
    def _of_inboxes(self) -> Census:
        """The census for a queue's batches: each inbox downloads them, and no other node holds a copy."""
        matched, barred = [], []
        for member in self.members():
            wanted = inbox_filter(member.filters, self.kind)
            if wanted is None:
                barred.append((member.peer, "no_inbox"))
            elif member.reader is not None and not member.reader.may_read_kind(self.kind):
                barred.append((member.peer, "no_read_right"))
            else:
                matched.append((member.peer, wanted))
        members = (replace(member, storage_group=None) for member in self.members())
        return Census(self.kind, members, 0, matched, barred)

    def _filter_matches(self, record: Record) -> tuple[tuple[PeerId, Filter], ...]:
        """Return the members that want a version because of a filter, each with that filter.

        One that may skip files is left out, because its copy would not count. It downloads those that it
        takes all the same (`Wants.our_verdict`), and may be chosen as a backup holder for the rest.
        """
        matches: list[tuple[PeerId, Filter]] = []
        for filters, peers in self._peers_by_filters.items():
            matching_filter = first_match(filters, record)
            if matching_filter is not None:
                whole = (peer for peer in peers if skipping(self._members[peer], record) is None)
                matches += [(peer, matching_filter) for peer in whole]
        return tuple(matches)

    def of_keepers(self, releasing: frozenset[PeerId]) -> Census:
        """Return this census for a version that the members in `releasing` would rather not hold.

        Its `holders` keep the version, so that all others can remove theirs at once. Lasting members that
        want it anyway count first. The rest of `copies`, which is at least 1 here, are chosen like any backup
        holders, so those that have the version come first. One keeper is an enrolled node if an enrolled node
        releases the version: token nodes are trusted less, and must not be left with all copies.
        """
        if not releasing:
            return self
        if releasing not in self._narrowed:
            matched = self._matched_filters.items()
            barred = self._read_refusals.items()
            census = Census(self.kind, self.members(), max(1, self.copies), matched, barred, releasing)
            put_newest(self._narrowed, releasing, census, _MAX_NARROWED)
        return self._narrowed[releasing]

    def rank_holders(
        self, key: bytes, origin: str, holders: Iterable[Candidate], incumbents: Incumbents = ()
    ) -> list[Candidate]:
        """Order the holders of a version as its keepers, the best first. Call it on `of_keepers`.

        A holder that releases the version relies only on those before it, so no two rely on each other. The
        order is that of `chosen_backups`, with two differences. A full disk that has the version can keep it.
        And the hash has no weights: those follow the free space, which changes while the holders evict.
        """
        held_sequence = dict(incumbents)
        ranked = sorted(
            holders,
            key=lambda member: (
                member.peer in self.releasing,  # First those that want the version anyway,
                member.ephemeral,  # then lasting nodes,
                -held_sequence.get(member.peer, 0),  # holders of later versions,
                member.crowded,  # disks with room,
                member.crowded and not may_receive(member, self.kind),  # crowded ones that still receive,
                -rendezvous(key, member.peer, 1.0),  # and the highest score.
            ),
        )
        if self.needs_enrolled_keeper(origin, ranked):
            best_enrolled = next((member for member in ranked if member.enrolled), None)
            ranked.sort(key=lambda member: member is not best_enrolled)  # Move it to the front.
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

    def backups_needed(self, origin: str) -> int:
        """Return how many holders must be chosen in addition to those whose role wants the kind."""
        author = self._by_name.get(origin)
        copies_on_takers = len(self._counted_domains)
        if author is not None and author.failure_domain in self._counted_domains:
            copies_on_takers -= 1
        return max(0, self.copies - copies_on_takers)

    def cap_at_non_spots(self, copies: int, but: Iterable[str]) -> int:
        """Cap `copies` at the number of non-spot failure domains, excluding those of the nodes in `but`."""
        if not self._spots:
            return copies
        excluded_domains = {self._by_name[name].failure_domain for name in but if name in self._by_name}
        available = len(self._non_spot_domains) - len(excluded_domains & self._non_spot_domains)
        return min(copies, available)

    def may_need_backups(self) -> bool:
        """Return whether holders might be chosen, even if an author and one more taker did not count."""
        if self._zones_needing_outside_copy or self.releasing:
            return True
        certain_copies = len(self._counted_domains) - 2  # without the author and one more taker
        return certain_copies < self.copies

    def chosen_backups(
        self, key: bytes, origin: str, incumbents: Incumbents = (), awaited: Sequence[PeerId] = ()
    ) -> Sequence[Candidate]:
        """Return the peers chosen to hold the artifact with key hash `key`, best first."""
        backups = self._best_backups(key, origin, incumbents)
        # An awaited holder that is still in this census competes like any member. The others reserve a slot.
        reserved_slots = len([peer for peer in awaited if peer not in self._members])
        if not reserved_slots:
            return backups
        open_slots = self.backups_needed(origin) - reserved_slots
        holding = {peer for peer, _ in incumbents}
        return [member for slot, member in enumerate(backups) if slot < open_slots or member.peer in holding]

    def _best_backups(self, key: bytes, origin: str, incumbents: Incumbents) -> Sequence[Candidate]:
        """Return an artifact's backup holders, one per failure domain, as if no holder were awaited."""
        needed = self.backups_needed(origin)
        author = self._by_name.get(origin)
        zone_to_leave = ""  # One copy must be outside this zone.
        if author is not None and author.zone in self._zones_needing_outside_copy:
            zone_to_leave = author.zone
        if not needed and not zone_to_leave and not self.releasing:
            return ()

        ranked = self._rank_backups(key, incumbents)
        backups: list[Candidate] = []
        used_domains: set[_Domain] = set()
        if author is not None:
            used_domains.add(author.failure_domain)

        keeper = self._enrolled_keeper(ranked, used_domains)
        if keeper is not None:
            backups.append(keeper)
            used_domains.add(keeper.failure_domain)
            if keeper.ephemeral:
                needed += 1  # Its copy does not count toward `copies`.

        for member in ranked:
            if len(backups) >= needed:
                break
            if member.failure_domain not in used_domains:
                backups.append(member)
                used_domains.add(member.failure_domain)

        if zone_to_leave and not any(member.is_outside(zone_to_leave) for member in backups):
            outsider = _first_lasting_outside(zone_to_leave, ranked, used_domains)
            if outsider is not None:
                backups.append(outsider)
        return backups

    def _rank_backups(self, key: bytes, incumbents: Incumbents) -> list[Candidate]:
        """Return the members that may be chosen, the best first. The hash breaks ties."""
        held_sequence = dict(incumbents)
        return sorted(
            self._backups_by_hash(key),
            key=lambda member: (
                member.peer in self._spots,  # First lasting nodes,
                -held_sequence.get(member.peer, 0),  # then holders of later versions,
                member.peer not in self.releasing,  # and those that have a use for the name.
            ),
        )

    def _enrolled_keeper(self, ranked: list[Candidate], used_domains: set[_Domain]) -> Candidate | None:
        """Return the enrolled member that must keep a version that it releases, if any: see `of_keepers`."""
        if not self.releasing:
            return None
        if any(taker.enrolled and taker.failure_domain not in used_domains for taker in self._takers):
            return None  # An enrolled node wants the version anyway.
        for member in ranked:
            if (
                member.enrolled
                and member.peer in self.releasing
                and member.failure_domain not in used_domains
            ):
                return member
        return None

    def _backups_by_hash(self, key: bytes) -> list[Candidate]:
        """Return the members that may be chosen, the highest rendezvous score first."""
        if key not in self._ranked:
            scores = [(rendezvous(key, peer, weight), peer) for peer, weight in self._backup_weights.items()]
            ranked = [self._members[peer] for _, peer in sorted(scores, reverse=True)]
            put_newest(self._ranked, key, ranked, _MAX_RANKED)
        return self._ranked[key]

    def has_no_holder_outside(self, zone: str) -> bool:
        """Return whether no node outside a zone takes this kind, and no lasting one there may hold it."""
        return zone in self._confined_zones

    def holders(
        self, key: bytes, origin: str, incumbents: Incumbents = (), awaited: Sequence[PeerId] = ()
    ) -> list[Candidate]:
        """Return all peers that should pull the artifact: one per shared disk, and never the origin."""
        author = self._by_name.get(origin)
        author_group = None if author is None else author.storage_group
        downloaders = []
        for taker in self._takers:
            if taker.name == origin:
                continue
            if author_group is not None and taker.storage_group == author_group:
                continue  # It reads the author's disk.
            if self._downloader_for(taker, key) is taker:
                downloaders.append(taker)
        return [*downloaders, *self.chosen_backups(key, origin, incumbents, awaited)]

    def verdict_for(
        self,
        me: PeerId,
        key: bytes,
        origin: str,
        asked: bool = False,
        incumbents: Incumbents = (),
        awaited: Sequence[PeerId] = (),
    ) -> WantedBecause | Eligibility:
        """Return why member `me` wants an artifact, or why not. `asked`: it was requested there."""
        member = self._members[me]
        read_refusal = self._read_refusals.get(me)
        if read_refusal and member.name != origin:
            return Refusal(read_refusal, f"{member.name}: {CODES[read_refusal]}")
        verdict = may_receive(member, self.kind)
        if not verdict:
            return verdict
        author = self._by_name.get(origin)
        shares_disk = (
            member.storage_group is not None
            and author is not None
            and author.failure_domain == member.failure_domain
        )
        requests_own_version = asked and author is member  # An author may lack its own version.
        if shares_disk and not requests_own_version:
            reason = f"{member.name} reads the disk of {origin}, where the file is stored"
            return Refusal("storage_group", reason)
        if asked:
            reason = f"{member.name} was asked to get it, by a user there or another peer"
            return WantedBecause("asked", reason)
        if self._takes(member):
            return self._verdict_as_taker(member, key)
        return self._verdict_as_backup(member, key, origin, incumbents, awaited)

    def _verdict_as_taker(self, taker: Candidate, key: bytes) -> WantedBecause | Eligibility:
        """Return the verdict for a member whose role or filters select the artifact."""
        downloader = self._downloader_for(taker, key)
        if downloader is not taker:
            reason = f"{downloader.name} pulls it to the disk that {taker.name} shares"
            return Refusal("storage_group", reason)
        if taker.peer in self._matched_filters:
            return wanted_by_filter(taker.name, self._matched_filters[taker.peer])
        if taker.peer not in self._role_verdicts:
            reason = f"{taker.name}: {_why_taken(taker)} {self.kind}"
            self._role_verdicts[taker.peer] = WantedBecause("role", reason)
        return self._role_verdicts[taker.peer]

    def _verdict_as_backup(
        self, member: Candidate, key: bytes, origin: str, incumbents: Incumbents, awaited: Sequence[PeerId]
    ) -> WantedBecause | Eligibility:
        """Return the verdict for a member that wants the artifact only if it was chosen to hold a copy."""
        holders = self.holders(key, origin, incumbents, awaited)
        downloader = next(
            (holder for holder in holders if holder.failure_domain == member.failure_domain), None
        )
        if downloader is None:
            reason = f"{self._why_not_taken(member)}, and {self._why_not_chosen(holders)}"
            return Refusal("not_wanted", reason)
        if downloader is not member:
            reason = f"{downloader.name} pulls it to the disk that {member.name} shares"
            return Refusal("storage_group", reason)
        copy_text = self._copy_text(member, key, origin, incumbents, awaited)
        return WantedBecause("holder", f"{member.name} was chosen to hold {copy_text}")

    def _copy_text(
        self, holder: Candidate, key: bytes, origin: str, incumbents: Incumbents, awaited: Sequence[PeerId]
    ) -> str:
        """Return a phrase that says which copy a backup holder was chosen for."""
        if self.releasing:
            return "a backup copy"
        backups = self.chosen_backups(key, origin, incumbents, awaited)
        chosen_for_zone = backups[self.backups_needed(origin) :]
        if holder in chosen_for_zone:
            return f"a copy outside the zone of {origin}"
        if self.copies == 1:
            return "the copy that is wanted"
        return f"one of the {self.copies} copies that are wanted"

    def _why_not_taken(self, member: Candidate) -> str:
        """Return a phrase that explains why a member does not want an artifact for itself."""
        if member.peer in self.releasing:
            return f"{member.name} needs no copy"
        filters_text = " and ".join(str(wanted) for wanted in member.filters if wanted.kind == self.kind)
        if filters_text:
            return f"{member.name} pulls only {filters_text} automatically"
        return f"{member.name} does not pull {self.kind} automatically"

    def _why_not_chosen(self, holders: list[Candidate]) -> str:
        """Return a phrase that explains why a member is not among an artifact's `holders`."""
        names = names_text([holder.name for holder in holders])
        if names:
            verb = "gets" if len(holders) == 1 else "get"
            return f"was not chosen to hold a copy: {names} {verb} it"
        if not self.copies:
            return "no copies are wanted"
        return "no node may hold the copies that are wanted"

    def _downloader_for(self, taker: Candidate, key: bytes) -> Candidate:
        """Return the member that pulls to a taker's disk. In a storage group, the hash spreads that load."""
        if taker.storage_group is None:
            return taker
        group = [member for member in self._takers if member.failure_domain == taker.failure_domain]
        return max(group, key=lambda member: (rendezvous(key, member.peer, 1.0), member.peer))
