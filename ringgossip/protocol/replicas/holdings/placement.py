"""Find the copies of a version, and the members that could hold another.

A trainer publishes `step-100` under `copies: 2`. This module finds its holders. `required_copies.py` decides
whether they are enough for a removal, and `assignment/copy_counts.py` whether repair makes more.

Not all copies are equal:

- Copies are counted by failure domain (`Candidate.failure_domain`), so nodes that share a disk count once.
  The bucket counts as one more.
- An ephemeral node may vanish, and a whole zone may fail. One copy should be outside the author's zone.
- A later version usually counts as a copy of an earlier one, but not if it may lack data, as when a user has
  deleted games from a database.
"""

from collections.abc import Container, Iterable, Iterator
from itertools import chain
from typing import NamedTuple

from ringgossip.content.batches import is_batch
from ringgossip.content.catalog import Catalog
from ringgossip.content.descent import Descent, descent
from ringgossip.content.extracts import extract_name, extract_name_for
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.saves import Members, members_of
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS
from ringgossip.protocol.catalog.rollback import source_of
from ringgossip.protocol.links.connections import Dialing
from ringgossip.protocol.membership.membership import Membership
from ringgossip.protocol.policy.census import Incumbents, is_spot, selects
from ringgossip.protocol.policy.receiving_rules import Candidate, Refusal, may_push
from ringgossip.protocol.policy.rules import Rules
from ringgossip.protocol.replicas.holdings.bucket_holder import BUCKET, BucketHolder
from ringgossip.protocol.replicas.holdings.fallback_table import Fallbacks
from ringgossip.protocol.replicas.holdings.inventory import Versions
from ringgossip.protocol.replicas.holdings.older_records import OlderRecords
from ringgossip.protocol.replicas.holdings.replica_map import ReplicaMap, entry_of, key_hash_of, version_of
from ringgossip.protocol.replicas.holdings.required_copies import Copy, Holder, Purpose, are_enough


class StandIn(NamedTuple):
    """Another node's copy that lets us remove ours, once that node has pledged (promised) to keep it."""

    entry: bytes
    is_exact: bool  # A higher sequence alone will not do.
    records: tuple[bytes, ...] = ()  # our packed record, if the holder may pledge a version that continues it
    is_known: bool = True  # False: we lack the record of the holder's version, and cannot judge it.


class Placement:
    """This peer's view of all copies, its own and those of other peers."""

    def __init__(
        self,
        *,
        name: str,
        catalog: Catalog,
        membership: Membership,
        dialing: Dialing,
        rules: Rules,
        versions: Versions,
        replica_map: ReplicaMap,
        older_records: OlderRecords,
        fallbacks: Fallbacks,
        bucket: BucketHolder,
    ) -> None:
        self._name = name
        self._catalog = catalog
        self._membership = membership
        self._dialing = dialing
        self._rules = rules
        self._versions = versions
        self._replica_map = replica_map
        self._older_records = older_records
        self._me = membership.me
        # The bucket counts as one lasting copy.
        self.bucket = bucket
        self._last_save = Members(files={}, missing={})  # the cache of `save_of`
        # Whether we are handing our data over before a shutdown. An ephemeral holder then beats none.
        self.draining = False
        # The versions for which that drain finds too few members -> whether that exact version is needed.
        self.short_in_drain: dict[Record, bool] = {}
        self.fallbacks = fallbacks
        self.current_version = fallbacks.current_version

    # --- holders ----------------------------------------------------------------------------------

    def is_lost(self, key: ArtifactKey) -> bool:
        """Return whether no version of an artifact can be downloaded any more.

        It is not lost if its author is running, but is refused for its old release: an upgrade restores it.
        """
        has_no_version = key in self.fallbacks and self.fallbacks[key] is None
        return has_no_version and not self._membership.is_running_refused(key.origin)

    def is_of_last_whole_save(self, record: Record) -> bool:
        """Return whether readers need this older copy, because a file of the next save was lost.

        A trainer overwrites `model` and `optimizer`, and vanishes when only `model` was sent. Only the
        previous `model` then fits the surviving `optimizer`.
        """
        lost_names = self._names_lost_beside(record.key)
        first_lost = next(lost_names, None)
        if first_lost is None:
            return False
        successor = self._successor_in_next_save(record)
        if successor is None:
            return False
        save = self.save_of(successor)
        return any(name in save.files or name in save.missing for name in chain([first_lost], lost_names))

    def _names_lost_beside(self, key: ArtifactKey) -> Iterator[str]:
        """Yield the other names of this kind and author whose newest version no live member holds."""
        for lost in self.fallbacks:
            if lost.kind == key.kind and lost.origin == key.origin and lost.name != key.name:
                yield lost.name

    def maybe_of_last_whole_save(self, records: Iterable[Record]) -> Iterator[Record]:
        """Yield the older versions that readers may need, because the next save may have lost a file.

        That is so if another file of that save has no known living holder, and is not in the bucket. Unlike
        `is_of_last_whole_save`, this errs toward yes: just after our start, no holder has reported yet.
        """
        unheld: dict[Record, list[str]] = {}  # a file of a save -> the names in that save without a holder
        for record in records:
            successor = self._successor_in_next_save(record)
            if successor is None:
                continue
            if successor not in unheld:
                save = self.save_of(successor)
                unheld |= dict.fromkeys(save.files.values(), self._names_without_holder(save, record.key))
            if any(name != record.name for name in unheld[successor]):
                yield record

    def _names_without_holder(self, save: Members, key: ArtifactKey) -> list[str]:
        """Return the listed names of a save whose newest version is on no live node and not in the bucket.

        `key` is that of any file of the save, and supplies the kind and the author.
        """
        names = []
        for name in (*save.files, *save.missing):
            newest = self._catalog.get(key._replace(name=name))
            if newest is None or self._catalog.unlisted(newest):
                continue
            if not self.live_peers(self.holders(newest)) and not self.bucket.serves(newest):
                names.append(newest.name)
        return names

    def _successor_in_next_save(self, record: Record) -> Record | None:
        """Return the visible version that replaced `record`, if `record` was saved along with other files."""
        visible = self._versions.visible(record.key)
        was_saved_alone = not record.attrs.partners
        if visible == record or was_saved_alone:
            return None
        return visible

    def save_of(self, record: Record) -> Members:
        """Return the members of a version's save, among the records that this peer knows."""
        # Callers go through the files of a save in turn, which would take quadratic time without this cache.
        if self._last_save.missing or self._last_save.files.get(record.name) != record:
            self._last_save = members_of(
                record, lambda name: self._history_of(record.key._replace(name=name))
            )
        return self._last_save

    def _history_of(self, key: ArtifactKey) -> Iterable[Record]:
        return self._older_records.known_records(key).values()

    def live_peers(self, peers: Iterable[PeerId]) -> list[PeerId]:
        """Return those of these peers that are alive or only suspected."""
        alive = self._membership.alive()
        return [peer for peer in peers if peer in alive]

    def staying_members(self, peers: Iterable[PeerId]) -> list[Candidate]:
        """Return those of these peers that we may rely on: alive, not leaving, and on another disk."""
        our_domain = self._rules.myself().failure_domain
        members = self.known_members(self.live_peers(peers))
        return [member for member in members if not member.leaving and member.failure_domain != our_domain]

    def count_staying_disks(self, peers: Iterable[PeerId]) -> int:
        """Return the number of `staying_members` among these peers. Those that share a disk count once."""
        return len({member.failure_domain for member in self.staying_members(peers)})

    def known_members(self, peers: Iterable[PeerId]) -> Iterator[Candidate]:
        """Look these peers up one by one, and skip the unknown ones."""
        return filter(None, map(self._rules.candidate, peers))

    def stand_ins(self, record: Record, is_exact: bool) -> dict[PeerId, StandIn]:
        """Return the staying members whose copies could stand in for ours, each with the pledge to request.

        With `is_exact`, they need this very version, or an extract of its deleted rows, and its author does
        not count. Otherwise a later version will do, unless it is known to lack some of our games.
        """
        ours = StandIn(entry_of(record), is_exact)
        if is_exact:
            # The author removes its own copy of an older version as soon as it may.
            holders = self.staying_members(
                [*self._replica_map.holders(record), *self.peers_with_extract(record)]
            )
            return {holder.peer: ours for holder in holders if holder.name != record.origin}
        if not KINDS[record.kind].has_games:
            return {
                holder.peer: ours
                for holder in self.staying_members(self._replica_map.holders_of_this_or_later(record))
            }
        return self._stand_ins_for_games(record)

    def peers_with_extract(self, record: Record) -> list[PeerId]:
        """Return the peers that have reduced this version to an extract, and so still have all its games."""
        if not KINDS[record.kind].rescues_games:
            return []
        peers = []
        for extract in self._catalog.by_precedence(record.kind, extract_name(record)):
            if not self._catalog.unlisted(extract) and self._replica_map.has_copy(extract.signer, extract):
                peers.append(extract.signer)
        return peers

    def own_extract(self, entry: bytes) -> Record | None:
        """Return our extract of the version that an entry names, if we also hold a later version."""
        later = self.held_version(entry)
        if later is None:
            return None
        sequence, root = version_of(entry)
        key = ArtifactKey(later.kind, self._name, extract_name_for(later.key, sequence, root))
        extract = self._versions.visible(key)
        if extract is None or self._catalog.is_unlisted(key):
            return None
        # An extract from our previous data folder complements the versions that were there, not those here.
        if not self._versions.is_ours(extract):
            return None
        return extract

    def _stand_ins_for_games(self, record: Record) -> dict[PeerId, StandIn]:
        """Return `stand_ins` for a file of games, whose later versions may lack some of its rows.

        We hold version 5, and a peer holds 8. If the record of 8 shows that it has all games of 5, we request
        a pledge of 8. If we lack that record, we send the record of 5, and the peer compares the two itself.
        """
        newest = self._catalog.get(record.key) or record
        known_records = (record, newest, *self._history_of(record.key))
        continuing_roots = {
            later.root
            for later in known_records
            if later.sequence >= record.sequence and descent(record, later) is Descent.CONTINUES
        }
        sure: dict[PeerId, StandIn] = {}
        unsure: dict[PeerId, StandIn] = {}
        for entry, peers in sorted(self._replica_map.versions_of(record.key.hash).items()):
            sequence, root = version_of(entry)
            holders = [holder.peer for holder in self.staying_members(peers)]
            if root in continuing_roots:
                stand_in = StandIn(entry, is_exact=True, records=(record.packed,))
                sure |= dict.fromkeys(holders, stand_in)
            elif sequence > record.sequence and entry not in map(entry_of, known_records):
                stand_in = StandIn(entry_of(record), is_exact=True, records=(record.packed,), is_known=False)
                unsure |= dict.fromkeys(holders, stand_in)
        return unsure | sure  # For a peer that holds a version of each sort, the sure one wins.

    def holders_with_sequences(self, record: Record) -> Incumbents:
        """Return (node, its highest sequence) for each holder of any version of the artifact, us included."""
        sequences = self._replica_map.latest_sequences(record.key.hash)
        our_sequence = self._versions.whole_sequence(record.key)
        if our_sequence:
            sequences[self._me] = our_sequence
        return tuple(sequences.items())

    def key_hashes_of(self, peer: PeerId) -> list[bytes]:
        """Return the key hashes of the artifacts that a member has published or holds."""
        key_hashes: list[bytes] = []
        certificate = self._catalog.certificate(peer)
        if certificate is not None:
            key_hashes.extend(self._catalog.authored(certificate.name))
        key_hashes.extend(map(key_hash_of, self._replica_map.entries_held_by(peer)))
        return key_hashes

    def is_unplaced(self, newest: Record) -> bool:
        """Return whether we lack a listed version that has fewer replicas than `copies`, and is not lost."""
        current = self.current_version(newest)
        if current is None or self._versions.whole_sequence(newest.key) >= current.sequence:
            return False
        if self._catalog.unlisted(newest):
            return False
        holders = self._replica_map.holders_of_this_or_later(current)
        replicas = self.count_staying_disks(peer for peer in holders if peer != newest.signer)
        return replicas < self._rules.copies_for(newest)

    def held_version(self, entry: bytes) -> Record | None:
        """Return our own visible copy of the version that an entry names, or of a later one."""
        newest = self._catalog.with_key_hash(key_hash_of(entry))
        if newest is None:
            return None
        held = self._versions.visible_whole(newest.key)
        if held is None:
            return None
        sequence, _ = version_of(entry)
        return held if held.sequence >= sequence else None

    def is_irreplaceable(self, record: Record) -> bool:
        """Return whether the later versions of an artifact may lack data that this one has."""
        newest = self._catalog.get(record.key)
        if newest is None or newest is record or newest.sequence < record.sequence:
            return False
        return descent(record, newest).may_lack_data

    def other_holders(self, record: Record) -> list[PeerId]:
        """Return the other peers that hold this version, or a later one that has its data."""
        if self.is_irreplaceable(record):
            return self._replica_map.holders(record)
        return self._replica_map.holders_of_this_or_later(record)

    def bucket_evidence(self, record: Record) -> Holder:
        """Return the evidence that the bucket has this version, or a later one that has its data."""
        return self.bucket.evidence(record, is_exact=self.is_irreplaceable(record))

    def holders(self, record: Record) -> list[PeerId]:
        """Like `other_holders`, including this peer."""
        holders = [peer for peer in self.other_holders(record) if peer != self._me]
        if self._versions.whole_sequence(record.key) >= record.sequence:
            holders.append(self._me)
        return holders

    def rollback_sources(self, record: Record) -> list[PeerId]:
        """Return the peers that can serve a rollback, which republishes content that they still hold."""
        source = source_of(record)
        if source is None:
            return []
        reader = self._rules.reader(record.signer)
        if reader is not None and not reader.may_read(*source):
            return []  # Holders reuse their content only if the rollback's signer is allowed to read it.
        return self._replica_map.rollback_sources(record)

    def sources(self, record: Record) -> list[PeerId]:
        """Return the other peers that may serve this exact version: its known holders and its origin."""
        sources = self._replica_map.holders(record)
        sources += [peer for peer in self.rollback_sources(record) if peer not in sources]
        author = self._membership.peer_named(record.origin)
        if author is not None and author not in sources:
            sources.append(author)
        return [peer for peer in sources if peer != self._me]

    # --- counting copies --------------------------------------------------------------------------

    def copies_on_nodes(
        self, record: Record, holders: Iterable[Candidate], *, as_ours: bool = False
    ) -> list[Copy]:
        """Describe the copies that these members have of a version; `as_ours`, as if we were its author."""
        author = self._rules.myself() if as_ours else self.author_of(record)
        return [Copy(holder.failure_domain, _as_holder(holder, author, record)) for holder in holders]

    def copies_with_bucket(self, record: Record, holders: Iterable[Candidate]) -> list[Copy]:
        """Like `copies_on_nodes`, with the bucket's copy."""
        return [*self.copies_on_nodes(record, holders), Copy(BUCKET, self.bucket_evidence(record))]

    def author_of(self, record: Record) -> Candidate | None:
        """Return the member that has the name of a version's author; None if no such member is known."""
        author = self._membership.peer_named(record.origin)
        if author is None:
            return None
        return self._rules.candidate(author)

    def is_lasting(self, peer: PeerId) -> bool:
        """Return whether a member is known and not ephemeral."""
        candidate = self._rules.candidate(peer)
        return candidate is not None and not candidate.ephemeral

    def is_safe(self, record: Record, purpose: Purpose = Purpose.EXPIRY) -> bool:
        """Return whether the announced copies of a version are enough for it to replace something else.

        An author must not expire `step-100` while `step-200` could still be lost with its machine. `purpose`
        selects the row of `required_copies.NEEDS` that says how many copies are enough.
        """
        holders = self.staying_members(self.other_holders(record))
        holds_replica = (
            record.origin != self._name and self._versions.whole_sequence(record.key) >= record.sequence
        )
        if holds_replica and not self._rules.is_leaving:
            holders.append(self._rules.myself())
        return are_enough(purpose, self.copies_with_bucket(record, holders))

    def skips_spots(self, record: Record) -> bool:
        """Return whether this is a file that keeps changing, such as a database, and a lasting node holds it.

        Repair then skips the ephemeral nodes ("spots") that would hold such a file only as a backup.
        """
        is_growing_file = KINDS[record.kind].live
        if not is_growing_file:
            return False
        live_holders = self.live_peers(self._holders_of_current(record))
        return any(map(self.is_lasting, live_holders))

    def _holders_of_current(self, newest: Record) -> list[PeerId]:
        """Return the holders of the artifact's fallback version if it has one, and else those of `newest`."""
        return self.holders(self.current_version(newest) or newest)

    def is_skipped_spot(self, peer: PeerId, record: Record) -> bool:
        """Return whether a chosen holder need not get a copy: it is a spot without one, and `skips_spots`."""
        if not self.is_spot(peer, record.kind) or not self.skips_spots(record):
            return False
        return peer not in self._holders_of_current(record)

    def knows_others(self) -> bool:
        """Return whether any other member is known, alive or not."""
        return len(self._membership.members()) > 1

    def max_copies(self, kind: str) -> int:
        """Return how many other failure domains could hold a copy if all lasting members were alive."""
        domains = {member.failure_domain for member in self.possible_holders(kind)}
        if self.bucket.takes(kind):
            return len(domains) + 1
        return len(domains)

    def possible_holders(self, kind: str) -> Iterator[Candidate]:
        """Yield the other members that could hold a kind, if they were alive and had room."""
        me = self._rules.myself()
        for member in self._membership.members():
            if member.peer == self._me:
                continue
            candidate = self._rules.candidate(member.peer)
            if candidate is None:
                continue
            is_gone_for_good = not member.is_live and (
                candidate.ephemeral or self._catalog.retired(member.name)
            )
            if is_gone_for_good:
                continue
            if candidate.reader is not None and not candidate.reader.may_read_kind(kind):
                continue
            verdict = may_push(me, candidate, kind)
            # A peer with a full disk counts, so its missing copy is reported. One barred by a rule does not.
            is_disk_full = isinstance(verdict, Refusal) and verdict.code == "disk"
            if verdict or is_disk_full:
                yield candidate

    def is_last_copy_outside_zone(self, record: Record, holders: Iterable[PeerId]) -> bool:
        """Return whether ours is the only lasting copy outside the author's zone, given the other holders."""
        me = self._rules.myself()
        if not me.zone or me.ephemeral or not self._rules.settings.copies_of(record.kind):
            return False
        others = list(self.known_members(holders))
        author_zone = self.author_zone(record, others)
        if not me.is_outside(author_zone):
            return False
        return not any(member.is_outside(author_zone) and not member.ephemeral for member in others)

    def author_zone(self, record: Record, others: Iterable[Candidate]) -> str:
        """Return the author's zone, given the other holders."""
        author = self.author_of(record)
        if author is not None:
            return author.zone
        # The author is long gone, and its zone forgotten. Assume the zone that all other holders are in.
        zones = {member.zone for member in others if member.zone and not member.ephemeral}
        return zones.pop() if len(zones) == 1 else ""

    def is_responsible_for(self, record: Record) -> bool:
        """Return whether this peer is responsible for repairing this version's copy count.

        The author is, while it is alive and has the version. Otherwise the living holder with the lowest peer
        id is. Only the current version of a listed artifact is repaired.
        """
        newest = self._catalog.get(record.key)
        if newest is None or self._versions.visible_whole(record.key) != record:
            return False
        if self.current_version(newest) != record or self._catalog.unlisted(newest):
            return False
        if record.origin == self._name:
            return True
        alive = self._membership.alive()
        if record == newest and self._author_may_hold(record, alive):
            return False
        others = [
            peer
            for peer in self._replica_map.holders_of_this_or_later(record)
            if peer in alive and peer != self._me
        ]
        return all(self._me < peer for peer in others)

    def _author_may_hold(self, record: Record, alive: Container[PeerId]) -> bool:
        """Return whether a version's author is alive, and may still have that version."""
        author = self._membership.peer_named(record.origin)
        if author is None or author not in alive:
            return False
        if not self._dialing.linked(author):
            return True  # Without a link we cannot know.
        return self._replica_map.has_copy(author, record)

    # --- receivers --------------------------------------------------------------------------------

    def receivers(self, record: Record) -> list[Candidate]:
        """Return the live peers that we may push this version to, whether or not they already hold it."""
        me = self._rules.myself()
        others = self.known_members(peer for peer in self._membership.alive() if peer != self._me)
        takers = self.members_that_may_take(record, others)
        return [member for member in takers if may_push(me, member, record.kind)]

    def members_that_may_take(self, record: Record, members: Iterable[Candidate]) -> Iterator[Candidate]:
        """Leave out a version's author, the spots that repair skips, and the members that may not read it.

        A player rotates its database to free its disk. It gets those games back only from a node that leaves.
        """
        skips_spots = not self.draining and self.skips_spots(record)
        player = "" if self.draining else self._catalog.successions.rotated_by(record)
        for member in members:
            if member.name == record.origin:
                continue
            if member.name == player and not selects(member, record):
                continue
            if is_batch(record.name):
                if not selects(member, record):
                    continue
            elif skips_spots and is_spot(member, record.kind):
                continue
            if member.reader is None or member.reader.may_read(*record.key):
                yield member

    def author_as_last_resort(self, record: Record) -> Candidate | None:
        """Return the author of an offloaded version, if it would take that back as a backup copy."""
        author = self.author_of(record)
        if author is None or not record.attrs.offloaded:
            return None
        if self.staying_members([author.peer]) and may_push(self._rules.myself(), author, record.kind):
            return author
        return None

    def is_spot(self, peer: PeerId, kind: str) -> bool:
        """Return whether a member is ephemeral, and would hold this live kind only as a backup."""
        candidate = self._rules.candidate(peer)
        return candidate is not None and is_spot(candidate, kind)


def _as_holder(member: Candidate, author: Candidate | None, record: Record) -> Holder:
    """Classify a holder for the table in `required_copies.py`."""
    is_on_authors_disk = author is not None and member.failure_domain == author.failure_domain
    if is_on_authors_disk:
        return Holder.EPHEMERAL_AUTHOR if member.ephemeral else Holder.LASTING_AUTHOR
    if member.ephemeral:
        return Holder.EPHEMERAL
    if selects(member, record):
        return Holder.CONSUMER
    return Holder.LASTING
