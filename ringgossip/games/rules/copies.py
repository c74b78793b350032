"""`dedupe` on a `share:` entry: decide which files are only copies of another author's.

rsync has put a player's jobs on fifteen trainers. If each published them, programs would find every game
sixteen times. So a file that equals another author's version is remembered as a copy, and is not published,
unless we already list its name.

| then | the file |
|---|---|
| that author leaves, or its version is superseded or expires | stays a copy |
| it is touched, or copied again | stays a copy |
| its content changes | is judged again |
| the user publishes it | is ours |
| that version is lost | is judged again after `repair_after_seconds` |
| this machine is drained, and too few others pledge to keep those games | is published |
| that version has ended, and no author lists an equal one | stays a copy, and `status` names it |

Programs load a model or npz by its name, and a save of one says which version is to count. So `NamedCopies`
has narrower rules for those kinds.
"""

from collections.abc import Iterable
from typing import Final
from zlib import crc32

from ringgossip._base.signature import Signature
from ringgossip.content.catalog import Unlisted
from ringgossip.content.descent import Descent, descent
from ringgossip.content.detected_copies import DetectedCopy
from ringgossip.content.extracts import is_extract
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.filters import Filter, filters_of
from ringgossip.folders.rules.sharing.settling import Seen
from ringgossip.games.rules.turns import MAX_WAIT
from ringgossip.protocol.catalog.authorship import ALONE, UNHEARD
from ringgossip.protocol.catalog.rollback import is_rollback
from ringgossip.protocol.peer import PeerCore

_PROGRESS: Final = 1000  # more new records than the players of a cluster publish in `UNHEARD` seconds
# Fifteen trainers miss the same version at once. Each adds its own share of these seconds to its wait, so
# that the first to publish its file spares the others.
_STAGGER: Final = 30.0


class CopyDetector:
    """Judges the files of one `share:` entry."""

    def __init__(self, kind: str, core: PeerCore, now: float) -> None:
        self.remembered: dict[str, DetectedCopy] = {}  # also missing ones: their disk may only be unmounted
        self.lost: dict[str, float] = {}  # the copies whose version is lost, and since when
        self._kind = kind
        self._node = core.name
        self._query = core.query
        self._started_at = self._progress_at = now
        self._catalog_size = 0

    def poll_catalog(self, now: float) -> bool:
        """Note how far the catalog is, and return whether old files can be judged by it.

        A newcomer needs minutes for 200,000 records, so the timeout counts from the last progress.
        """
        query = self._query
        if query.catalog_size() >= self._catalog_size + _PROGRESS:
            self._catalog_size, self._progress_at = query.catalog_size(), now
        # `UNHEARD` is the minute for which publishing, too, waits for a first exchange of catalogs.
        if query.is_drained() or now >= min(self._progress_at + UNHEARD, self._started_at + MAX_WAIT):
            return True
        if query.is_bucket_loading():
            return False
        if len(query.alive()) > 1:
            # Wait until our catalog has been compared with another member's.
            return query.contacts().is_settled
        # No other member is known. After `ALONE` seconds, go on unless a seed may still answer.
        return now >= self._started_at + ALONE and (query.join_failed() or not query.seeds())

    def is_ours(self, name: str) -> bool:
        """Return whether we list a name, so that its file is no copy, whatever it holds."""
        key = ArtifactKey(self._kind, self._node, name)
        return self._query.record(key) is not None and self._query.is_current_name(key)

    def known(self, name: str) -> DetectedCopy | None:
        """Return what is remembered of a file, unless the user has published it since."""
        copy = self.remembered.get(name)
        return None if copy is None or self.is_ours(name) else copy

    def may_be_copy(self, name: str, seen: Seen) -> bool:
        """Return whether a file is compared with other authors' versions before it is published."""
        return not self.is_ours(name)

    def equal_to(self, name: str, root: bytes) -> list[Record]:
        """Return the known versions of which a file with this content may be a copy."""
        return self._query.with_root(self._kind, root)

    def is_missed(self, version: Record) -> bool:
        """Return whether a version's copies have to be checked with `is_lost`."""
        return version.key in self._query.fallbacks()

    def original_of(self, name: str, root: bytes) -> Record | None:
        """Return another author's version with this content, if a file of ours need not be published for it.

        If we list that content too, the file may be ours under a new name, which has to replace the old one.
        """
        equal = [record for record in self.equal_to(name, root) if self._carried_by(record)]
        if any(record.origin == self._node for record in equal):
            return None
        return next((record for record in equal if self._reaches_readers_of(name, record)), None)

    def _reaches_readers_of(self, name: str, version: Record) -> bool:
        """Return whether each member whose filters select a name also selects this equal version.

        rsync has copied a player's database to a trainer, which has published it under a name that the other
        trainers exclude. They get those games only if the player publishes them too.
        """

        def selects(filters: Iterable[Filter], published_as: str) -> bool:
            return any(wanted.matches(self._kind, published_as, version.metadata) for wanted in filters)

        if version.name == name:
            return True
        readers = {filters_of(member.facts.abilities) for member in self._query.members()}
        return all(selects(filters, version.name) for filters in readers if selects(filters, name))

    def is_orphan(self, name: str) -> bool:
        """Return whether every known version that equals a copy has ended, also if its name is used again."""
        copy = self.remembered[name]
        equal = [(version.key, version.sequence) for version in self.equal_to(name, copy.root)]
        has_ended = False
        for key, sequence in (copy.original, copy.sequence), *equal:
            if (newest := self._query.record(key)) is None:
                continue
            if sequence <= newest.attrs.since:
                has_ended = True
            elif not self._query.unlisted(newest):
                return False
            elif not newest.attrs.renamed:  # The games of a renamed file live on under its new name.
                has_ended = True
        return has_ended

    def is_rejected(self, versions: Iterable[Record]) -> bool:
        """Return whether a drain must not publish a copy of these versions. It always publishes games."""
        return False

    def to_rely_on(self, versions: Iterable[Record]) -> Record | None:
        """Return one of these equal versions whose games readers get, for a drain to confirm."""
        return next(filter(self._carried_by, versions), None)

    def is_lost(self, versions: Iterable[Record]) -> bool:
        """Return whether readers should get a copy's games from one of these equal versions, but cannot."""
        listed = [version for version in versions if self._listed_as(version)]
        return bool(listed) and not any(map(self._carried_by, listed))

    def poll_lost(self, names: Iterable[str], now: float) -> list[str]:
        """Note the copies whose versions are lost now, and return those that have waited long enough.

        To a node that is cut off, everything looks lost. So the wait begins only once a receiver is there.
        """
        since = self.lost if self._query.has_receiver(self._kind) else {}
        self.lost = {name: since.get(name, now) for name in names}
        wait = self._query.rule_settings().repair_after_seconds
        stagger = min(_STAGGER, wait) * crc32(self._node.encode()) / 2**32
        due = (
            (name, lost_at + stagger + wait * self._may_return(name)) for name, lost_at in self.lost.items()
        )
        return [name for name, due_at in due if now > due_at]

    def _may_return(self, name: str) -> bool:
        """Return whether the version of a lost copy may come back with one of its holders."""
        return True

    def _listed_as(self, version: Record) -> Record | None:
        """Return the newest record of a version's artifact, if it is listed and has that version's games."""
        newest = self._query.record(version.key)
        # An extract has only the games that were deleted from a database, and is not delivered.
        if newest is None or is_extract(newest.key) or not self._query.is_current_name(newest.key):
            return None
        # `since` is the sequence at which the name last ended.
        return newest if newest.attrs.since < version.sequence and _has_games(newest, version) else None

    def _carried_by(self, version: Record) -> Record | None:
        """Return the version from which readers get this one's games: the newest that survives."""
        newest = self._listed_as(version)
        if newest is None or self._query.bucket_evidence(newest):
            return newest
        surviving = self._query.winning_version([newest])
        return surviving if surviving is not None and _has_games(surviving, version) else None


class NamedCopies(CopyDetector):
    """Judges the files of an entry for models or npz. The differences from games are:

    - Only a file that the first scan has found can be a copy, and only of a version with its name.
    - A version that its author has withdrawn or let expire counts too. Otherwise each trainer that starts
      would bring a rejected model back. Nor does a drain publish the copy of a withdrawn one.
    - A retired author's version is treated as lost, so that the cluster keeps a model of that name.
    """

    def is_ours(self, name: str) -> bool:
        """Return whether our version counts. If not, rsync may have put another trainer's at its path."""
        counting = self._query.latest(self._kind, name)
        return counting is not None and counting.origin == self._node and not is_rollback(counting)

    def may_be_copy(self, name: str, seen: Seen) -> bool:
        """`chown -R` changes the signature of a remembered copy, but is no save."""
        copy = self.known(name)
        is_same_file = copy and copy.state and Signature.unpack(copy.state).same_file(seen.signature)
        return bool(is_same_file) or (seen.preexisting and not self.is_ours(name))

    def equal_to(self, name: str, root: bytes) -> list[Record]:
        versions = dict.fromkeys((*self._query.named(self._kind, name), *super().equal_to(name, root)))
        return [version for version in versions if (version.name, version.root) == (name, root)]

    def original_of(self, name: str, root: bytes) -> Record | None:
        equal = [version for version in self.equal_to(name, root) if version.origin != self._node]
        return next(
            (version for version in equal if self._carried_by(version) or self._was_ended(version)), None
        )

    def is_missed(self, version: Record) -> bool:
        return super().is_missed(version) or self._is_retired(version)

    def is_lost(self, versions: Iterable[Record]) -> bool:
        return not any(self._carried_by(version) or self._was_ended(version) for version in versions)

    def is_rejected(self, versions: Iterable[Record]) -> bool:
        reasons = {self._unlisted_reason(version) for version in versions}
        return Unlisted.WITHDRAWN in reasons and Unlisted.NO not in reasons

    def _may_return(self, name: str) -> bool:
        equal = self.equal_to(name, self.remembered[name].root)
        return not equal or not all(map(self._is_retired, equal))

    def _is_retired(self, version: Record) -> bool:
        return self._query.unlisted(version) is Unlisted.RETIRED

    def _was_ended(self, version: Record) -> bool:
        return self._unlisted_reason(version) in (Unlisted.WITHDRAWN, Unlisted.EXPIRED)

    def _unlisted_reason(self, version: Record) -> Unlisted:
        """Return why a version is not listed. If its name was used again since, that counts as withdrawn."""
        newest = self._query.record(version.key) or version
        if why := self._query.unlisted(newest):
            return why
        return Unlisted.WITHDRAWN if version.sequence <= newest.attrs.since else Unlisted.NO


def _has_games(later: Record, version: Record) -> bool:
    return version.sequence <= later.sequence and descent(version, later) is Descent.CONTINUES
