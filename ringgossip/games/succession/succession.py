"""Find the files of games that need a decision, hold their heirs back, and decide when it is our turn.

The holders of an earlier file take turns, so that usually only one reads it. If two decide all the same,
`content/successions.py` picks one decision, and the signer of the other ends it.
"""

import heapq
import math
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from typing import Final, NamedTuple

import trio

from ringgossip._base.log import log
from ringgossip._base.passes import SMALL_BYTES, rest_after
from ringgossip._base.polling import next_tick
from ringgossip._base.remainder_names import source_name
from ringgossip.content.record import EPOCH, ArtifactKey, Record
from ringgossip.content.successions import author_of, decision_in, file_id
from ringgossip.errors import RinggossipError
from ringgossip.events import ArtifactCompleted, Event
from ringgossip.folders.publishing.publisher import Publisher
from ringgossip.games.collecting.faults import describe
from ringgossip.games.rules.delivery.heirs import (
    files_named,
    follows_loss,
    has_games,
    is_gone,
    left_behind,
    may_be_gone,
    may_continue,
    may_regain,
    needs_decision,
)
from ringgossip.games.rules.delivery.replaced import Verdict
from ringgossip.games.succession.deciding import Decider, name_of_decision
from ringgossip.games.succession.overlaps import UNREADABLE, Samples
from ringgossip.games.succession.own_files import OwnFiles
from ringgossip.identity import PeerId
from ringgossip.identity.certificate import allows
from ringgossip.problems import Problem, problem
from ringgossip.protocol.requests.answers import VersionsRequest
from ringgossip.runtime.engine import Engine

_POLL: Final = 0.25
_SCAN_INTERVAL: Final = 5.0
_FIRST_TURN: Final = 0.5  # seconds in which the holders hear of each other's copies
_TURN: Final = 3.0  # seconds for each holder before us, and the time to read the file at this rate:
_BYTES_PER_SECOND: Final = 20e6
_MAX_TURNS: Final = 10  # After these, a node that cannot decide stops waiting for the others.
_RETRY: Final = 60.0  # seconds after a first failure; it doubles
_REFILLING: Final = 600.0  # For these seconds after a rotation, each scan checks whether old games are back.
_SEARCHED: Final = 3  # the last files of a name before an heir, in which its samples are looked up
_MAX_SCANNED: Final = 2000  # the latest files of lost data folders, and later ones, compared across names


@dataclass(slots=True)
class _Pair:
    """An earlier file that awaits its decision."""

    earlier: Record
    heir: Record
    since: float
    overlaps: bool  # by their samples; True if unknown
    is_certain: bool = True  # False while the earlier file's author seems alive
    failure: str = ""
    failures: int = 0
    retry_at: float = 0.0

    @property
    def is_rotation(self) -> bool:
        return self.heir.attrs.is_rotated and self.heir.key == self.earlier.key

    @property
    def turn(self) -> float:
        return _TURN + self.earlier.size / _BYTES_PER_SECOND


class _Basis(Enum):
    """Why two files are taken to have no game in common."""

    UNREADABLE = auto()  # They are compared again after the next scan.
    SAMPLES = auto()
    ALL_GAMES = auto()


class _Unrelated(NamedTuple):
    state: object  # the `_state_of` the later file
    basis: _Basis


class Succession:
    """The driver of one peer. `mark` schedules a check of an artifact's deliveries."""

    def __init__(self, engine: Engine, publisher: Publisher, mark: Callable[[ArtifactKey], None]) -> None:
        self._engine = engine
        self._query = engine.core.query
        self._mark = mark
        self._decider = Decider(engine, publisher)
        self._samples = Samples(engine)
        self.own_files = OwnFiles(engine, self._samples, mark)
        self._pairs: dict[Record, _Pair] = {}  # by their earlier versions, which we retain
        self._renamed: dict[Record, list[ArtifactKey]] = {}  # possible heirs of other names
        self._by_key: dict[ArtifactKey, list[_Pair]] | None = None  # a cache
        # For each earlier version: the artifacts whose first, or present rotated, files are not its heirs.
        self._unrelated: dict[Record, dict[tuple[ArtifactKey, bool], _Unrelated]] = {}
        self._settled: set[Record] = set()  # rotated files that have needed no decision
        self._settled_in: object = None  # They are checked again once this has changed.
        self._examined: dict[str, int] = {}  # for names of several authors: a hash of what was compared
        self._elsewhere: dict[ArtifactKey, tuple[int, list[Record]]] = {}  # `began_at`, and others' versions
        self._dirty: dict[str, None] = {}  # names
        self._held_back: dict[ArtifactKey, Record] = {}
        self._followed: dict[str, Mapping[Record, object]] = {}  # the `outcomes` of each name, as last seen
        self._ends: dict[ArtifactKey, object] = {}  # for the sources of remainders, as last seen
        self._followed_changes = -1
        self._wake = trio.Event()
        engine.events.subscribe(self._hear)

    # --- for delivery folders ---------------------------------------------------------------------

    def verdict(self, record: Record) -> Verdict:
        """Return whether a file may get its first path. After `WAIT`, it is marked once that has changed."""
        verdict = self._verdict(record)
        if verdict is Verdict.WAIT:
            self._held_back[record.key] = record
            self._wake.set()
        elif author_of(record) == self._query.name:
            return self.own_files.verdict(record)
        return verdict

    def _verdict(self, record: Record) -> Verdict:
        if record.attrs.began_at and self._may_lack_decisions():
            return Verdict.WAIT
        if self.own_files.may_have_unpublished_heir(record):
            return Verdict.WAIT
        if self._needs_lookup(record) or any(map(self._is_unexamined, self._candidates_with(record))):
            self._dirty[source_name(record.name)] = None
            return Verdict.WAIT
        verdict = Verdict.DELIVER
        for pair in self._pairs_of(record.key):
            if file_id(record) not in (file_id(pair.earlier), file_id(pair.heir)) or not self._is_open(pair):
                continue
            is_unrelated_heir = not pair.overlaps and file_id(record) == file_id(pair.heir)
            # Forty players rotate at midnight. Their new games must not wait until all old files are copied.
            if self._is_expected(pair) and not (is_unrelated_heir and pair.is_rotation):
                return Verdict.WAIT
            if is_unrelated_heir:
                verdict = Verdict.APART
        return verdict

    async def until_decided(self) -> None:
        """Wait for the decisions that are expected now. Each may bring a remainder with further games."""
        pairs = list(self._pairs.values())
        while pairs := [pair for pair in pairs if self._is_due(pair)]:
            await trio.sleep(_POLL)

    def _is_due(self, pair: _Pair) -> bool:
        is_present = self._pairs.get(pair.earlier) is pair
        return is_present and pair.is_rotation and self._is_open(pair) and self._is_expected(pair)

    def ended_remainders(self, key: ArtifactKey) -> list[ArtifactKey]:
        """Return the remainders that have ended with a change of their source's artifact."""
        query = self._query
        if key.kind != "games" or key.name not in query.successions.by_name:
            return []
        newest = query.record(key)
        ends = newest and (newest.attrs.since, newest.attrs.lifetime, query.unlisted(newest))
        if self._ends.get(key) == ends:
            return []  # A growing file changes every second.
        self._ends[key] = ends
        remainders = query.successions.remainders(key.name).get(key.origin, ())
        return [record.key for record in remainders if query.source_state(record)]

    def has_pair(self, key: ArtifactKey) -> bool:
        """Return whether an artifact's file is an heir that awaits a decision."""
        return any(pair.heir.key == key for pair in self._pairs_of(key))

    def _pairs_of(self, key: ArtifactKey) -> list[_Pair]:
        if self._by_key is None:
            self._by_key = {}
            for pair in self._pairs.values():
                for part in {pair.earlier.key, pair.heir.key}:
                    self._by_key.setdefault(part, []).append(pair)
        return self._by_key.get(key, [])

    def _may_lack_decisions(self) -> bool:
        """Return whether the catalog is being read for the first time since the start."""
        return self._query.is_learning_catalog() and not self._query.contacts().has_compared

    async def save_changed(self, earlier: Record, heir: Record) -> ArtifactKey | None:
        """Make a changed last copy a remainder, before a new file takes its path; return the remainder's key.

        An exporter has migrated the database of a player that is gone, so no node can repair it. The heir
        cannot be read yet. If it turns out to have any of these games, the remainder gets a decision in turn.
        """
        if earlier in self._changed() and needs_decision(self._query, earlier, heir, trio.current_time()):
            try:
                await self._decider.decide(earlier, heir, compares=False)
            except (*UNREADABLE, RinggossipError) as error:
                log.warning("the changed last copy of %s is not published: %s", earlier.key.text, error)
        found = self._query.successions.about(earlier.name, file_id(earlier))
        return None if found is None else found[0].key

    def _changed(self) -> list[Record]:
        """Return the databases to which a program has written, and that only their authors could repair."""
        changed = (*self._engine.store.awaiting_repair(), *self._engine.store.changed_predecessors())
        databases = (record for record in changed if has_games(record) and not record.is_jsonl)
        return [record for record in databases if set(self._query.living_holders(record)) <= {record.signer}]

    def problems(self) -> list[Problem]:
        """Return a warning if a decision is overdue."""
        me = self._engine.core.me
        for pair in self._pairs.values():
            if self._is_open(pair) and not self._is_expected(pair) and self._is_for(me, pair):
                earlier = f"{pair.earlier.key.text}@{pair.earlier.sequence}"
                why = pair.failure or "no node that may publish games of that name holds both"
                text = f"games of {earlier} may be missing or count twice beside {pair.heir.key.text}: {why}"
                return [
                    problem("games_continued", text, "correct that on one holder, which then sorts them out")
                ]
        return []

    # --- finding pairs ----------------------------------------------------------------------------

    def _hear(self, event: Event) -> None:
        if isinstance(event, ArtifactCompleted) and event.artifact.startswith("games/"):
            record = self._query.visible(ArtifactKey.of_text(event.artifact))
            if record is not None and self._same_key_pairs(record.key):
                self._dirty[record.name] = None
                self._wake.set()

    def _same_key_pairs(self, key: ArtifactKey) -> list[tuple[Record, Record]]:
        changed = (record for record in self._changed() if record.key == key)
        _, elsewhere = self._elsewhere.get(key, (0, []))
        versions = dict.fromkeys((*self._query.claimed_versions(key), *changed, *elsewhere))
        pairs = []
        for earlier, heir in left_behind(versions).items() if len(versions) > 1 else ():
            if earlier in self._settled:
                continue
            if needs_decision(self._query, earlier, heir, trio.current_time()):
                pairs.append((earlier, heir))
            elif heir.attrs.is_rotated:
                self._settled.add(earlier)
        return pairs

    def _held_named(self, name: str) -> list[Record]:
        changed = {record.key: record for record in self._changed()}
        keys = files_named(self._query, name)
        held = filter(None, (self._query.visible(key) or changed.get(key) for key in keys))
        return [record for record in held if has_games(record)]

    def _may_be_heir(self, earlier: Record, heir: Record) -> bool:
        """For the files of two artifacts."""
        query, now = self._query, trio.current_time()
        if not may_continue(query, earlier, heir) or not needs_decision(query, earlier, heir, now):
            return False
        if self._is_left_to_dedupe(earlier, heir):
            return False
        return self._is_orphan(earlier) or may_be_gone(query, earlier, heir, now)

    def _is_left_to_dedupe(self, earlier: Record, later: Record) -> bool:
        """Return whether a file is another host's outdated copy, for which `dedupe` delivers the longer one.

        rsync has copied a player's lines to a trainer, which publishes them after the player, and then gives
        them up. That copy must not take the player's path while the player restarts.
        """
        config = self._engine.config
        shares_with_dedupe = any(share.dedupes_games for share in config.share)
        uses_dedupe = shares_with_dedupe or any(rule.dedupes_games for rule in config.deliver)
        is_outdated = later.size < earlier.size and later.attrs.modified_ns <= earlier.attrs.modified_ns
        return uses_dedupe and earlier.is_jsonl and is_outdated and later.origin != author_of(earlier)

    def _is_orphan(self, record: Record) -> bool:
        if is_gone(self._query, record.origin) or decision_in(record) or record in self._renamed:
            return True
        return self._query.successions.about(record.name, file_id(record)) is not None

    def _candidates_with(self, record: Record) -> Iterator[tuple[Record, Record]]:
        """Yield the pairs of one name that a version may be part of, the earlier file first."""
        yield from self._same_key_pairs(record.key)
        if record.key not in files_named(self._query, record.name):
            return
        for other in self._held_named(record.name):
            for pair in (other, record), (record, other):
                if other.root != record.root and self._may_be_heir(*pair):
                    yield pair

    def _is_unexamined(self, candidates: tuple[Record, Record]) -> bool:
        earlier, heir = candidates
        return earlier not in self._pairs and self._why_unrelated(earlier, heir) is None

    def _why_unrelated(self, earlier: Record, heir: Record) -> _Basis | None:
        found = self._unrelated.get(earlier, {}).get((heir.key, heir.attrs.is_rotated))
        return found.basis if found is not None and found.state == _state_of(heir) else None

    def _note_unrelated(self, earlier: Record, heir: Record, basis: _Basis) -> None:
        heirs = self._unrelated.setdefault(earlier, {})
        heirs[heir.key, heir.attrs.is_rotated] = _Unrelated(_state_of(heir), basis)

    def _needs_lookup(self, record: Record) -> bool:
        """The catalog lists only the newest version, so other holders must tell us of earlier files."""
        began_at = record.attrs.began_at
        if not began_at or self._elsewhere.get(record.key, (0, []))[0] == began_at:
            return False
        return bool(self._query.earlier_files_elsewhere(record.key))

    async def _look_up(self, record: Record) -> None:
        found = []
        with suppress(RinggossipError):  # They decide all the same.
            found = await self._engine.request(VersionsRequest(record.kind, record.name, record.origin))
        earlier = [version for version, _ in found if version.attrs.began_at != record.attrs.began_at]
        self._elsewhere[record.key] = record.attrs.began_at, earlier

    async def _examine(self, name: str) -> None:
        """Bring the pairs of the files of one name up to date."""
        found: dict[Record, tuple[Record, bool]] = {}
        for key in files_named(self._query, name):
            if (held_back := self._held_back.get(key)) is not None and self._needs_lookup(held_back):
                await self._look_up(held_back)
            for earlier, heir in self._same_key_pairs(key):
                self._note(earlier, heir, overlaps=True)  # at once, so that it is retained
                found[earlier] = heir, await self._overlaps(earlier, heir, searches=True) is not False
        held = self._held_named(name)
        times = sorted(record.attrs.published_at for record in held)
        played = [record for record in held if decision_in(record) is None]  # No remainder is an heir.
        played += list(filter(None, map(self._before_rotations, played)))
        by_marks = (earlier for earlier in self._renamed if source_name(earlier.name) == name)
        for earlier in dict.fromkeys((*held, *filter(self._query.holds, by_marks))):
            if (other := await self._heir_among(earlier, played, times)) is not None:
                found[earlier] = other, True
            await trio.lowlevel.checkpoint()
        for earlier in [earlier for earlier in self._pairs if source_name(earlier.name) == name]:
            if earlier not in found:
                self._forget(earlier)
        for earlier, (heir, overlaps) in found.items():
            self._note(earlier, heir, overlaps=overlaps)

    def _before_rotations(self, record: Record) -> Record | None:
        """Return the file with which a data folder began a name that it has rotated since, if we hold that.

        A new machine goes on with a lost one's database, and rotates it before we have compared the two.
        """
        if not record.attrs.is_rotated:
            return None
        firsts = (held for held in self._query.claimed_versions(record.key) if not held.attrs.is_rotated)
        return max(firsts, key=lambda held: held.sequence, default=None)

    async def _heir_among(self, earlier: Record, named: list[Record], times: list[int]) -> Record | None:
        """Return the first later file of another artifact that has any of a file's games.

        `times` are those at which the files of its name were last published, in order.
        """
        renamed = filter(None, map(self._query.visible, self._renamed.get(earlier, ())))
        heirs = [heir for heir in (*named, *renamed) if not self._is_ruled_out(earlier, heir)]
        first_later = bisect_right(times, earlier.attrs.published_at)
        related = []
        for heir in sorted(heirs, key=lambda heir: heir.attrs.began_at):
            between = bisect_left(times, heir.attrs.began_at) - first_later
            if await self._is_related(earlier, heir, searches=between < _SEARCHED):
                related.append(heir)
        # Twins need no decision (`games/rules/delivery/twins.py`), until a third file continues both.
        are_twins = all((heir.root, heir.name) == (earlier.root, earlier.name) for heir in related)
        return None if are_twins else related[0]

    def _is_ruled_out(self, earlier: Record, heir: Record) -> bool:
        basis = self._why_unrelated(earlier, heir)
        if basis is None or (basis is _Basis.SAMPLES and may_regain(earlier, heir)):
            return not self._may_be_heir(earlier, heir)
        return True

    async def _is_related(self, earlier: Record, heir: Record, *, searches: bool) -> bool:
        """Return whether samples show a common game, and remember if they do not."""
        if self._why_unrelated(earlier, heir) is not None:
            with suppress(*UNREADABLE):
                return await self._samples.has_regained(earlier, heir)
            return False
        overlaps = heir.root == earlier.root or await self._overlaps(earlier, heir, searches=searches)
        if not overlaps:
            self._note_unrelated(earlier, heir, _Basis.UNREADABLE if overlaps is None else _Basis.SAMPLES)
        return bool(overlaps)

    async def _overlaps(self, earlier: Record, heir: Record, *, searches: bool) -> bool | None:
        """Compare samples; None if we cannot read both."""
        with suppress(*UNREADABLE):
            return await self._samples.overlap(earlier, heir, searches=searches)
        if heir.origin != self._query.name and self._engine.store.path_of(heir) is None:
            await trio.sleep(_POLL)  # The store has updated it in place, and is yet to report that.
        newer = self._readable(heir)
        return None if newer == heir else await self._overlaps(earlier, newer, searches=searches)

    def _readable(self, heir: Record) -> Record:
        """Return a version, or else the later one of its file that has overwritten or replaced it here."""
        newer = self._query.visible(heir.key)
        if newer is None or file_id(newer) != file_id(heir) or self._engine.store.path_of(heir) is not None:
            return heir
        return newer

    def _note(self, earlier: Record, heir: Record, *, overlaps: bool) -> None:
        if earlier not in self._pairs or self._pairs[earlier].heir.key != heir.key:
            self._by_key = None
        if earlier not in self._pairs:
            self._engine.core.retain(earlier, is_retained=True)
            self._pairs[earlier] = _Pair(earlier, heir, trio.current_time(), overlaps)
            if earlier.key != heir.key:  # Its heir needs that room.
                give_up = partial(self._engine.store.give_up_spares, earlier.key)
                self._engine.pools.chores.submit(give_up, lambda _: None, lambda _: None)
        pair = self._pairs[earlier]
        pair.heir = heir
        pair.overlaps = overlaps
        pair.is_certain = earlier.key == heir.key or self._is_orphan(earlier)

    def _forget(self, earlier: Record) -> None:
        if (pair := self._pairs.pop(earlier, None)) is not None:
            self._by_key = None
            self._engine.core.retain(earlier, is_retained=False)
            self._mark(pair.heir.key)

    async def _scan(self) -> None:
        """Find the names to examine, and the heirs that have other names than their earlier files."""
        query = self._query
        held = [record for record in (*query.all_visible(), *self._changed()) if record.kind == "games"]
        if rest_after(len(held)):  # Of very many files, leave out the small ones that were written only once.
            held = [record for record in held if record.sequence > 1 or record.size >= SMALL_BYTES]
        held.sort(key=lambda record: record.attrs.published_at)
        stores = {record.origin: record.store for record in held}  # each node's latest data folder
        gone = {node for node in stores if is_gone(query, node)}
        if (state := (trio.current_time() // _RETRY, query.successions.changes)) != self._settled_in:
            self._settled_in = state
            self._settled.clear()
        for key in dict.fromkeys(record.key for record in query.predecessors()):
            if self._same_key_pairs(key):
                self._dirty[key.name] = None
            await trio.lowlevel.checkpoint()
        # A snapshot has the id of its data folder. Any file from before its restore may be lost.
        restored = sorted((record.attrs.began_at, record.origin) for record in held if follows_loss(record))
        restored_at = {node: time for time, node in restored}
        lost = [
            record
            for record in held
            if record.origin in gone
            or record.store != stores[record.origin]
            or decision_in(record)
            or record.attrs.published_at < restored_at.get(record.origin, 0)
        ]
        orphans = [
            record for record in lost[-_MAX_SCANNED:] if has_games(record) and not query.is_replaced(record)
        ]
        names = {source_name(record.name) for record in orphans if files_named(query, record.name)[1:]}
        before, self._examined = self._examined, {name: self._state_of_name(name) for name in sorted(names)}
        self._dirty |= {name: None for name, state in self._examined.items() if state != before.get(name)}
        self._renamed = await self._find_renamed(orphans, held) if orphans else {}
        self._dirty |= {source_name(record.name): None for record in self._renamed}
        present = set(held)
        self._unrelated = {
            earlier: {key: found for key, found in heirs.items() if found.basis is not _Basis.UNREADABLE}
            for earlier, heirs in self._unrelated.items()
            if earlier in present
        }

    def _state_of_name(self, name: str) -> int:
        """Return a hash that changes with the files of a name, and otherwise every `_RETRY` seconds."""
        query, now = self._query, trio.current_time()
        held = self._held_named(name)
        files = ((_state_of(record), is_gone(query, record.origin)) for record in held)
        recently = 1000 * (query.wall(now) - _REFILLING)
        rotated = (record for record in held if record.attrs.is_rotated)
        young = (record.root for record in rotated if record.attrs.began_at > recently)
        return hash((now // _RETRY, query.successions.changes, *files, *young))

    async def _find_renamed(
        self, orphans: list[Record], held: list[Record]
    ) -> dict[Record, list[ArtifactKey]]:
        query = self._query
        authors = {author_of(record) for record in orphans}
        has_worker = any(map(query.is_by_worker, orphans))
        began_at = min(0 if decision_in(record) else record.attrs.began_at for record in orphans)
        later = (record for record in held if record.attrs.began_at > began_at and has_games(record))
        heirs = [
            heir for heir in later if heir.origin in authors or (has_worker and query.is_by_worker(heir))
        ]
        by_mark: dict[int, list[Record]] = {}
        for heir in heapq.nlargest(_MAX_SCANNED, heirs, key=lambda record: record.attrs.began_at):
            for mark in await self._samples.marks(heir):
                by_mark.setdefault(mark, []).append(heir)
        found = {}
        for earlier in orphans if by_mark else ():
            alike = (heir for mark in await self._samples.marks(earlier) for heir in by_mark.get(mark, ()))
            others = [heir for heir in dict.fromkeys(alike) if not self._are_paired_by_name(earlier, heir)]
            if keys := [heir.key for heir in others if may_continue(query, earlier, heir)]:
                found[earlier] = keys
        return found

    def _are_paired_by_name(self, earlier: Record, heir: Record) -> bool:
        return heir.name == source_name(earlier.name) and earlier.key in files_named(self._query, heir.name)

    # --- deciding ---------------------------------------------------------------------------------

    def _is_open(self, pair: _Pair) -> bool:
        return needs_decision(self._query, pair.earlier, pair.heir, trio.current_time())

    def _other_deciders(self, pair: _Pair) -> list[PeerId]:
        """Return the other living holders of the earlier file that may sign. An author has no plain copy."""
        name = name_of_decision(pair.earlier)
        certificates = filter(None, map(self._query.certificate, self._query.living_holders(pair.earlier)))
        others = (
            holder for holder in certificates if holder.name not in (self._query.name, pair.heir.origin)
        )
        signers = (holder.peer_id for holder in others if allows(holder.may, pair.earlier.kind, name))
        return [peer for peer in signers if self._is_for(peer, pair)]

    def _is_for(self, peer: PeerId, pair: _Pair) -> bool:
        """Return whether a member should make a pair's remainder.

        Its signer keeps a remainder for good. A player that did so every day would fill its disk.
        """
        return not pair.is_rotation or self._query.is_wanted_by(peer, pair.earlier)

    def _may_sign(self, pair: _Pair) -> bool:
        if not self._is_for(self._engine.core.me, pair):
            return False
        is_leaving = self._query.is_draining() or self._query.is_drained()
        return self._query.may_publish(pair.earlier.kind, name_of_decision(pair.earlier)) and not is_leaving

    def _can_decide(self, pair: _Pair) -> bool:
        store = self._engine.store
        has_earlier = store.path_of(pair.earlier) is not None or pair.earlier in self._changed()
        has_files = has_earlier and store.path_of(self._readable(pair.heir)) is not None
        return has_files and self._may_sign(pair)

    def _is_expected(self, pair: _Pair) -> bool:
        """Return whether a decision is still to be expected."""
        if self._can_decide(pair) and not pair.failure:
            return True
        is_overdue = trio.current_time() > pair.since + _MAX_TURNS * pair.turn
        is_starting = trio.current_time() < pair.since + _TURN  # Holders have yet to announce their copies.
        return is_starting or (bool(self._other_deciders(pair)) and not is_overdue)

    def _is_our_turn(self, pair: _Pair) -> bool:
        now = trio.current_time()
        if not pair.is_certain or now < pair.retry_at or not self._is_open(pair) or not self._may_sign(pair):
            return False
        if self._may_lack_decisions():
            return False
        others = self._other_deciders(pair)
        holds = self._query.holds(pair.earlier) or pair.earlier in self._changed()
        is_last = not holds or pair.heir.origin == self._query.name
        before_us = [peer for peer in others if is_last or peer < self._engine.core.me]
        if now < pair.since + _FIRST_TURN + min(len(before_us), _MAX_TURNS // 2) * pair.turn:
            return False
        if not holds:
            self._engine.perform(self._engine.core.fetch_earlier(pair.earlier, now))
        return self._can_decide(pair)

    async def _decide(self, pair: _Pair) -> None:
        heir = self._readable(pair.heir)
        try:
            if not await self._decider.decide(pair.earlier, heir, compares=True):
                self._note_unrelated(pair.earlier, pair.heir, _Basis.ALL_GAMES)
                self._forget(pair.earlier)
        except (*UNREADABLE, RinggossipError) as error:
            if self._engine.store.path_of(heir) is None:
                pair.retry_at = trio.current_time() + _POLL  # The next attempt reads its later version.
                return
            pair.failure = describe(error)
            pair.retry_at = trio.current_time() + _RETRY * 2 ** min(pair.failures, 8)
            pair.failures += 1
            log.warning("%s is not compared with its successor: %s", pair.earlier.key.text, pair.failure)

    def _follow_decisions(self) -> None:
        """Have the files of a name delivered anew if its decisions have changed, and end ours that lost."""
        successions = self._query.successions
        if successions.changes == self._followed_changes:
            return
        self._followed_changes = successions.changes
        for name in list(successions.by_name):
            before, now = self._followed.get(name, {}), successions.outcomes(name)
            self._followed[name] = now
            changed = [record for record in {**before, **now} if before.get(record) != now.get(record)]
            if not changed:
                continue
            heirs = (successions.heir_of(decision) for decision in filter(None, map(decision_in, changed)))
            affected = (*self._query.namesakes("games", name), *changed, *filter(None, heirs))
            for key in dict.fromkeys(record.key for record in affected):
                self._mark(key)

    def _end_outranked(self) -> None:
        query = self._query
        for records in list(query.successions.by_name.values()):
            for record in [record for record in records.values() if record.origin == query.name]:
                if query.successions.is_outranked(record) and not query.unlisted(record):
                    self._engine.expire([record])

    # --- the loops --------------------------------------------------------------------------------

    async def run(self) -> None:
        """Examine and decide until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.own_files.run)
            nursery.start_soon(self._scan_regularly)
            is_deciding = False

            async def decide(pair: _Pair) -> None:
                nonlocal is_deciding
                await self._decide(pair)
                is_deciding = False
                self._wake.set()

            while True:
                self._wake = trio.Event()
                self._dirty |= {source_name(earlier.name): None for earlier in self._pairs}
                dirty, self._dirty = self._dirty, {}
                for name in dirty:
                    await self._examine(name)
                    await trio.lowlevel.checkpoint()
                self._follow_decisions()
                self._release()
                if not is_deciding and (pair := next(filter(self._is_our_turn, self._pairs.values()), None)):
                    is_deciding = True
                    nursery.start_soon(decide, pair)
                is_busy = bool(self._held_back) or any(map(self._is_expected, self._pairs.values()))
                with trio.move_on_after(
                    _POLL + rest_after(10 * len(self._held_back)) / 10 if is_busy else math.inf
                ):
                    await self._wake.wait()

    def _release(self) -> None:
        for key, record in list(self._held_back.items()):
            if self._query.visible(key) != record or self._verdict(record) is not Verdict.WAIT:
                del self._held_back[key]
                self._mark(key)

    async def _scan_regularly(self) -> None:
        due = -math.inf
        while True:
            await next_tick(_SCAN_INTERVAL)
            if trio.current_time() >= due:
                await self._scan()
                self._end_outranked()
                due = trio.current_time() + rest_after(self._query.inventory_count())
            self._wake.set()


def _state_of(heir: Record) -> object:
    """Return what changes when a file may have gained the games of another."""
    return heir.key, heir.attrs.began_at, heir.metadata.get(EPOCH)
