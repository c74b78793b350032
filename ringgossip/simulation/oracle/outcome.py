"""The guarantees that hold in the end, once faults have stopped and the cluster has had time."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from ringgossip.config.settings import RetentionRule
from ringgossip.content.pointers import target_of
from ringgossip.content.record import ArtifactKey, Record, publication_of
from ringgossip.kinds import KINDS
from ringgossip.simulation.oracle.folders import Folder
from ringgossip.simulation.oracle.keepers import Keepers
from ringgossip.simulation.oracle.ledger import Cause, Machine, is_safe, matching, series_of
from ringgossip.simulation.oracle.safety import BUCKET, UNCOVERED, Oracle, Violation, label

_COMPANION_BYTES = 1024  # A story's pointers and configs are this small, and count as no checkpoints.
_STORING_SECONDS = 40.0  # without faults, a node stores in the bucket what it knows within this time


@dataclass(slots=True)
class VisibleState:
    """What a running node shows its user."""

    counting: Mapping[str, Record | None]  # the version that counts for each name of a model
    collected: set[int] | None = None  # the games in its collected database, if it has one
    explains_expiry: bool = False  # `status` says why nothing can expire
    explains_keep: bool = False  # `status` says why `keep:` cannot evict
    lost: Sequence[Record] = ()  # what `artifacts` lists as lost, also with a fallback


class Outcome:
    """Finds what is still wrong with a cluster that has come to rest."""

    def __init__(self, oracle: Oracle) -> None:
        self._oracle = oracle
        self._ledger = oracle.ledger
        self._ended: dict[ArtifactKey, Record] = {}  # the newest record that some node showed as ended
        self._storing: dict[tuple[str, Record], float] = {}  # since when an uploading node shows one
        self._stored: dict[ArtifactKey, Record] = {}  # ended records that a node has had the time to store
        self.folders: dict[str, Folder] = {}  # by machine
        self.keepers = Keepers(oracle)

    def _running(self) -> list[Machine]:
        return [machine for machine in self._oracle.machines.values() if machine.running]

    def note_ended(self) -> None:
        """Judge and remember what is shown as withdrawn or expired now. Call this periodically."""
        for key, records in self._ledger.signed.items():
            last = next(reversed(records))
            knowing = (machine for machine in self._running() if machine.known.get(key) == last)
            if self._ended.get(key) != last and any(machine.unlisted(last) for machine in knowing):
                self._ended[key] = last
                if not last.withdrawn:
                    self._oracle.shown_as_expired(last)
        now, before, self._storing = self._ledger.now, self._storing, {}
        for machine in self._running():
            for key, last in self._ended.items():
                if key.kind in machine.stores and machine.known.get(key) == last and machine.unlisted(last):
                    if not (last.withdrawn or self._can_store_cutoff(machine, last)):
                        continue
                    since = self._storing[machine.name, last] = before.get((machine.name, last), now)
                    if now >= max(since, self._oracle.disturbed_at) + _STORING_SECONDS:
                        self._stored[key] = last

    def _can_store_cutoff(self, here: Machine, ended: Record) -> bool:
        """Return whether a cutoff above a record can reach the bucket, which needs its carrier's content."""
        stores = [one for one in self._oracle.machines.values() if one.running or one.name == BUCKET]
        known = filter(None, map(here.known.get, self._ledger.signed))
        return any(
            one.withdrawn or any(one in machine.held for machine in stores)
            for one in known
            if one.origin != ended.origin and one.attrs.cutoff > ended.attrs.position
        )

    def violations(self, shown: Mapping[str, VisibleState]) -> Iterator[Violation]:
        """Yield what is wrong now. `shown` has an entry for each running node."""
        for here in self._running():
            yield from self._counting(here, shown[here.name])
            yield from self._listing(here)
            yield from self._lost(here, shown[here.name])
            yield from self.folders[here.name].violations()
            yield from self._space(here, shown[here.name])
            yield from self._offloaded(here)
        yield from self._games(shown)
        yield from self.keepers.violations()

    def _counting(self, here: Machine, shown: VisibleState) -> Iterator[Violation]:
        oracle, ledger = self._oracle, self._ledger
        held = [one for machine in oracle.machines.values() for one in machine.held]
        for name, counting in shown.counting.items() if "models" in here.reads else ():
            named = ledger.named(ArtifactKey("models", "", name))
            available = [one for one in named if oracle.is_available(one)]
            hiding = {one for one in named if ledger.may_be_outnumbered(one.records[0])}
            renamed = {one for one in named if ledger.is_renamed(one.records[0])}
            is_due = any(hiding | renamed <= one.beats for one in available)
            if is_due and counting not in held and not _holds_before_amendment(here, counting):
                rollback = counting is not None and "rollback_of" in counting.metadata
                guarantee = "reports_true" if rollback else "latest_counts"
                fault = "a rollback never completes" if rollback else "no available version counts"
                yield Violation(guarantee, fault, f"{name} on {here.name}")
            if counting is not None:
                hidden_by = [one for one in hiding if oracle.hides(here, one, counting)]
                for fault, candidates in (("an earlier version counts", available), (UNCOVERED, hidden_by)):
                    if (winner := oracle.winner(counting, candidates.__contains__)) is not None:
                        detail = f"{label(counting)} on {here.name}, not {label(winner.records[-1])}"
                        yield Violation("latest_counts", fault, detail)
            folder = self.folders[here.name]
            rule, delivered = folder.rule("models", name), folder.last.get(("models", "", name))
            if (
                not is_due
                or rule is None
                or rule.is_by_node
                or counting is None
                or counting.origin == here.name
            ):
                continue
            is_behind = delivered is None or oracle.winner(delivered, available.__contains__)
            if is_behind and not folder.may_lack(counting):
                fault = (
                    "an inbox lacks new content" if rule.once else "the version that counts is not delivered"
                )
                yield Violation("latest_counts", fault, f"{name} on {here.name}")

    def _listing(self, here: Machine) -> Iterator[Violation]:
        ledger = self._ledger
        for key, newest in here.known.items():
            ended, why = self._ended.get(key), here.unlisted(newest)
            is_last = newest == next(reversed(ledger.signed[key]))
            if why == "expired" and is_last and key in self._oracle.protected:
                yield Violation("reports_true", "an artifact that its author pinned is expired", key.text)
            if why:
                continue
            if ended is not None and _has_outlasted(newest, ended) and not self._was_revived(ended):
                yield Violation("latest_counts", "an artifact came back after its end", label(newest))
            if here.stores and self._is_ended_in_bucket(newest):
                yield Violation("latest_counts", "the bucket brought back what had ended", label(newest))
            if not (newest.attrs.pinned or newest.attrs.is_exempt) and self._is_outnumbered(here, newest):
                detail = f"{here.name} lists {label(newest)}"
                yield Violation("space_returns", "`newest` leaves too many names", detail)

    def _lost(self, here: Machine, shown: VisibleState) -> Iterator[Violation]:
        """Check that nothing is listed as lost whose content a running node holds under that name."""
        held = {(copy.key, copy.root) for machine in self._running() for copy in machine.held}
        for record in shown.lost:
            if (record.key, record.root) in held and record.kind in here.reads:
                detail = f"{label(record)} on {here.name}"
                yield Violation("reports_true", "an artifact with a copy is listed as lost", detail)

    def _is_ended_in_bucket(self, record: Record) -> bool:
        ended = self._stored.get(record.key)
        if ended is None or record.sequence > ended.sequence or self._was_revived(ended):
            return False
        # An expiry by age depends on clocks, and its version may have expired before its upload.
        return ended.withdrawn or not ended.expires_at

    def _was_revived(self, ended: Record) -> bool:
        """Return whether a user published or pinned an artifact, or changed its content, after `ended`.

        By the manual, games also return if a new data folder has signed them without knowing that they ended.
        """
        causes = self._ledger.signed[ended.key]
        later = list(causes)[list(causes).index(ended) + 1 :]
        if ended.kind == "games" and any(new.store != ended.store and new.sequence == 1 for new in later):
            return True
        return any(one.root != ended.root or causes[one] in (Cause.USER, Cause.PIN) for one in later)

    def _is_outnumbered(self, here: Machine, record: Record) -> bool:
        """Return whether a running author has N newer names that are safe, and a rule that expires this."""
        ledger, version, running = self._ledger, self._ledger.version_of[record], self._running()
        staying = [one for one in running if one.name not in self._oracle.leaving]
        named = {to.name for one in here.known.values() if not here.unlisted(one) and (to := target_of(one))}
        targets = [one for one in here.known.values() if one.name in named and not here.unlisted(one)]
        for author in running:
            rule = series_of(author.retention, record.key)
            if rule is None or rule.newest is None or record in targets:
                continue
            # A cutoff stops at the oldest target.
            if author.name != record.origin and any(
                0 < one.attrs.position <= record.attrs.position for one in targets
            ):
                continue
            if author.name != record.origin and not (rule.authors == "all" and version.series == rule):
                continue
            newer = [
                one
                for one in here.known.values()
                if one.origin == author.name and not here.unlisted(one) and not one.attrs.pinned
                if not one.attrs.is_exempt
                if series_of(author.retention, one.key) == rule == ledger.version_of[one].series
                if ledger.surely_newer(ledger.version_of[one], version) and one.kind in author.reads
                if is_safe({each.name: each.lasting for each in staying if one in each.held}, author.name)
            ]
            if len(newer) >= max(rule.newest, self._count_of_others(here, author, rule)):
                return True
        return False

    def _count_of_others(self, here: Machine, author: Machine, rule: RetentionRule) -> int:
        """Return the largest `newest` among other authors' listed names, which binds `author` too."""
        counts = (
            other.attrs.newest
            for other in here.known.values()
            if other.origin != author.name and not here.unlisted(other) and not other.attrs.pinned
            if series_of(author.retention, other.key) == rule
        )
        return max(counts, default=0) if rule.authors == "all" else 0

    def _space(self, here: Machine, shown: VisibleState) -> Iterator[Violation]:
        oracle, ledger = self._oracle, self._ledger
        counted: dict[str, set[object]] = {}  # toward `keep:`: files, and the saves of models
        for key in dict.fromkeys(record.key for record in here.held):
            held = sorted((one for one in here.held if one.key == key), key=lambda one: one.sequence)
            newest, what = here.known.get(key, held[-1]), f"{here.name} has {', '.join(map(label, held))}"
            if (
                (here.name, key.name) not in oracle.fetched
                and key.origin == here.name
                and oracle.returned & set(held)
            ):
                yield Violation("latest_counts", "an offloaded version came back to its author", what)
            if (here.name, key) in oracle.pins:
                continue
            is_companion = key.kind == "models" and held[-1].size <= _COMPANION_BYTES
            if key.origin != here.name and not is_companion and not self._may_be_leased(here, key):
                attrs = held[-1].attrs
                unit = (key.origin, attrs.published_at) if key.kind == "models" and attrs.partners else key
                counted.setdefault(key.kind, set()).add(unit)
            if all(one.attrs.offloaded and one.root != newest.root for one in held):
                continue  # A later file's expiry does not end these.
            is_expired = here.unlisted(newest) == "expired" and len(self._running()) > 1
            is_overdue = 0 < newest.expires_at < ledger.now - ledger.slack - here.behind
            if is_overdue and shown.explains_expiry and self._can_confirm_time(here):
                yield Violation("space_returns", "a lifetime has passed, and nothing is in the way", what)
            elif is_overdue and not shown.explains_expiry:
                yield Violation("reports_true", "a lifetime has passed, and `status` is silent", what)
            elif is_expired and held[-1] in ledger.rotated and key.kind == "models":
                if self._has_later_tombstone(here, newest) and not self._may_be_leased(here, key):
                    yield Violation("space_returns", "more than one ended checkpoint stays", what)
            elif is_expired and self._has_newer(here, held[-1]):
                yield Violation("space_returns", "an expired copy stays", what)
            if newest.attrs.pinned or here.unlisted(newest) or self._may_be_leased(here, key):
                continue
            versions = max(ledger.max_versions(ledger.version_of[one]) for one in held)
            if ledger.was_shared(key) and self._may_keep_previous(held[-1]):
                versions = max(versions, 2)
            roots = {one.root for one in held if not one.attrs.offloaded}
            # A holder keeps what it has served from its history for ten minutes, which outlast the story.
            roots -= {record.root for record in ledger.signed[key] if "rollback_of" in record.metadata}
            if not KINDS[key.kind].live and len(roots) > versions:
                yield Violation("space_returns", "more versions stay than `versions` keeps", what)
            # Of a database, `versions` keeps that many superseded versions and that many predecessors.
            if KINDS[key.kind].has_games and self._redundant(held) > 2 * (versions - 1):
                yield Violation("space_returns", "a predecessor without games of its own stays", what)
        for kind, limit in here.keeps.items():
            if limit is None or len(counted.get(kind, ())) <= limit:
                continue
            if not shown.explains_keep:
                yield Violation("reports_true", "`keep:` is exceeded, and `status` is silent", here.name)
            elif all(self._can_be_evicted(here, record) for record in here.held if record.kind == kind):
                yield Violation("space_returns", "`keep:` is exceeded, and nothing is in the way", here.name)

    def _may_keep_previous(self, record: Record) -> bool:
        """Return False if the user asked for exactly one version. A rollback has no terms of its own."""
        return "rollback_of" in record.metadata or self._ledger.version_of[record].versions[1] != 1

    def _can_confirm_time(self, here: Machine) -> bool:
        """Return whether the story has left all clocks right, and another enrolled member running."""
        running = self._running()
        has_witness = any(other.is_enrolled for other in running if other is not here)
        return has_witness and not any(machine.has_wrong_clock for machine in running)

    def _can_be_evicted(self, here: Machine, record: Record) -> bool:
        """Return whether enough lasting nodes want a version, and no folder or collector here needs it."""
        absent = {here.name, record.origin, *self._oracle.leaving}
        lasting = (other for other in self._running() if other.lasting and other.name not in absent)
        is_read = here.collects or self.folders[here.name].rule(record.kind, record.name) is not None
        return not is_read and sum(other.wants_all(record.kind) for other in lasting) >= here.copies

    def _may_be_leased(self, here: Machine, key: ArtifactKey) -> bool:
        """Return whether a node may keep an older version for a user; from the bucket, also for others."""
        requesters = [name for name, artifact in self._oracle.fetched if artifact == key.name]
        is_wanted = bool(requesters) or (KINDS[key.kind].has_games and self._oracle.has_collectors)
        return here.name in requesters or (is_wanted and BUCKET in self._oracle.machines)

    def _has_later_tombstone(self, here: Machine, ended: Record) -> bool:
        """Return whether a node also keeps a checkpoint of that series which the mirror ended afterwards."""
        unpinned = (record for record in here.held if (here.name, record.key) not in self._oracle.pins)
        known = (here.known.get(record.key, record) for record in unpinned)
        series = [other for other in known if (other.origin, other.series) == (ended.origin, ended.series)]
        last = max(series, key=lambda other: other.attrs.position)
        after = ended.attrs.published_at + 1000 * self._ledger.slack
        rotated = {record.key for record in self._ledger.rotated}
        tombstones = (other for other in series if other.withdrawn and other.key in rotated)
        return not here.unlisted(last) and any(other.attrs.published_at > after for other in tombstones)

    def _has_newer(self, here: Machine, record: Record) -> bool:
        """Return whether a node holds a listed member of an expired version's series that is newer."""
        ledger, version = self._ledger, self._ledger.version_of[record]
        rules = [rule for rule in matching(ledger.rules[record.origin], record.key) if rule.newest]
        return any(
            ledger.surely_newer(ledger.version_of[one], version) and not here.state(one)
            for one in here.held
            if one.origin == record.origin and ledger.version_of[one].series == version.series in rules
        )

    def _redundant(self, held: list[Record]) -> int:
        """Return how many older versions have only games that one other version has too."""
        games = [
            self._ledger.games.get(root, frozenset()) for root in dict.fromkeys(one.root for one in held)
        ]
        return sum(
            any(mine < other for other in games) or mine in games[index + 1 :]
            for index, mine in enumerate(games[:-1])
            if mine
        )

    def _offloaded(self, here: Machine) -> Iterator[Violation]:
        """Check that offloaded files are copied, also after their names were reused."""
        ledger, running = self._ledger, self._running()
        stores = [one for one in self._oracle.machines.values() if one.running or one.name == BUCKET]
        for record in here.held:
            if record in ledger.offloaded and not ledger.may_be_ended(record):
                eligible = (one for one in running if one.lasting and one.name != record.origin)
                wanted = min(here.copies, sum(one.wants_all(record.kind) for one in eligible))
                if sum(ledger.covers(one.held, record) for one in stores) < wanted:
                    yield Violation("epochs_kept", "an offloaded file has too few copies", label(record))

    def _games(self, shown: Mapping[str, VisibleState]) -> Iterator[Violation]:
        """Check that games which a running node has are copied, also those of earlier epochs."""
        ledger, running = self._ledger, self._running()
        eligible = [
            one for one in running if one.lasting and "games" in one.reads and "games" not in one.keeps
        ]
        stores = [*running, *(one for one in self._oracle.machines.values() if one.name == BUCKET)]
        games = {machine.name: ledger.games_of(machine.held) for machine in stores}
        readers = (one.name for one in running if "games" in one.reads)
        collectors = {name: collected for name in readers if (collected := shown[name].collected) is not None}
        for here in running:
            for record in here.held:
                own = ledger.games_of([record])
                if not own or ledger.may_be_ended(record):
                    continue
                what = f"{here.name} has {label(record)}"
                wanted = min(here.copies, sum(one.name != record.origin for one in eligible))
                if any(sum(game in each for each in games.values()) < wanted for game in own):
                    yield Violation("epochs_kept", "games have too few copies", what)
                for name, collected in collectors.items():
                    if not own <= collected:
                        yield Violation("epochs_kept", "a collector lacks games", f"{name} does; {what}")


def _holds_before_amendment(here: Machine, record: Record | None) -> bool:
    """Return whether a node has this version with earlier terms. `wait` then completes it from that copy."""
    return record is not None and any(
        held.key == record.key and publication_of(held) == publication_of(record) for held in here.held
    )


def _has_outlasted(record: Record, ended: Record) -> bool:
    """A lone node lists what is overdue, and may amend it. It still ends once a member confirms the time."""
    has_same_expiry = not ended.withdrawn and 0 < record.expires_at <= ended.expires_at
    return record.sequence > ended.sequence and not has_same_expiry
