"""Whether a version that this node holds has ended, and how.

Many versions of node A's `games.db` can be states of one growing file. If A deletes that file and creates
another, one name has had two files.

The catalog records an expiry, a withdrawal or the retirement of an author (or of its join token) only for an
artifact's newest version. Older versions usually end together with it, but there are two exceptions:

- Predecessor 4 of a database can end alone, by age or by `withdraw --up-to 5`. That command sets
  `attrs.since` in the newest record: the last sequence that was withdrawn or has expired.
- An author has offloaded `model.pth`. If a later `model.pth` expires, the offloaded version can stay.

"Withdrawn" has three uses:

- The command `withdraw` ends an artifact, or with `--up-to` only its older versions.
- The flag `Record.withdrawn` is set in every record that ends a name, also in one that declares an expiry.
- `Unlisted.WITHDRAWN` is the reason that is reported. A record that has the flag and declares an expiry is
  reported as `Unlisted.EXPIRED` instead.
"""

from collections.abc import Callable
from typing import Final

from ringgossip.content.catalog import Catalog, Unlisted
from ringgossip.content.descent import descent, outlasts_expiry
from ringgossip.content.extracts import extracted_from
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.successions import decision_in
from ringgossip.kinds import KINDS
from ringgossip.protocol.policy.persisted_flags import PersistedFlags
from ringgossip.protocol.replicas.holdings.inventory import Versions

# The one result of `EndedVersions.unlisted_reason` that is not a value of `Unlisted`.
SUPERSEDED: Final = "superseded"


class EndedVersions:
    """Read-only queries about ended versions."""

    def __init__(
        self, catalog: Catalog, flags: PersistedFlags, versions: Versions, caught_up: Callable[[], bool]
    ) -> None:
        """`caught_up` returns whether we have compared our catalog with a member's since the start."""
        self._catalog = catalog
        self._flags = flags
        self._versions = versions
        self._caught_up = caught_up
        # The expired names whose copy `undo_copies.py` still keeps, each with its tombstone.
        self.set_aside: dict[ArtifactKey, Record] = {}

    def is_set_aside(self, key: ArtifactKey) -> bool:
        """Return whether an artifact has expired, and its copy counts as removed for `deliver:`."""
        return key in self.set_aside

    def unlisted_reason(self, record: Record) -> str:
        """Return one word that says how a copy has ended; empty if it has not.

        This decides which copies `gc` considers, and which ones a node that shuts down may leave behind.

        The word is a member of the string enum `Unlisted`, whose `NO` is the empty string; or `SUPERSEDED`
        for a predecessor of a finished file, such as a model.

        After `withdraw --up-to 5`, a database's predecessor 4 is "withdrawn" while version 9 is listed. The
        result is the same if the name expired at version 5 and was then published again: `attrs.since` stores
        only the sequence at which the name ended, and not why.
        """
        newest = self._catalog.get(record.key)
        if newest is None:
            return ""
        unlisted = self._catalog.unlisted(newest)
        if unlisted:
            return unlisted
        if newest is record or not self._versions.is_predecessor(record):
            return ""
        is_finished_file = not KINDS[record.kind].live
        if is_finished_file and not record.attrs.offloaded:
            return SUPERSEDED
        last_ended_sequence = newest.attrs.since
        if record.sequence <= last_ended_sequence:
            return Unlisted.WITHDRAWN
        return ""

    def version_state(self, record: Record) -> Unlisted:
        """Return how a version of games has ended, with its name or alone. We need not hold it."""
        newest = self._catalog.get(record.key) or record
        if unlisted := self._catalog.unlisted(newest):
            return unlisted
        if record.sequence <= newest.attrs.since:
            return Unlisted.WITHDRAWN
        if self.is_expired_earlier_file(record):
            return Unlisted.EXPIRED
        return Unlisted.NO

    def is_withdrawn_or_expired(self, record: Record) -> bool:
        """Return whether a version has ended in a way that shows that its data is no longer wanted.

        A withdrawal or an expiry shows that. A newer model does not, nor does the retirement of the author's
        machine. `removal/guard.py` lets such a copy be evicted even if no other node has one, unless it is
        offloaded.
        """
        newest = self._catalog.get(record.key)
        if newest is not None and newest.withdrawn:
            return True
        return self.unlisted_reason(record) not in (Unlisted.NO, Unlisted.RETIRED, SUPERSEDED)

    def is_surely_expired(self, record: Record) -> bool:
        """Return whether a copy has expired, and no newer version was published while this peer was down.

        Each version restarts the lifetime. After a week offline, our newest record may have expired although
        the author has published since. So the answer is False until we have compared catalogs with a member.
        """
        newest = self._catalog.get(record.key)
        if newest is None or self.unlisted_reason(record) is not Unlisted.EXPIRED:
            return False
        # If we are the author and ended the name ourselves, we cannot have missed a newer version.
        is_ours = self._versions.is_ours
        is_own_tombstone = newest.withdrawn and is_ours(newest) and is_ours(record)
        return is_own_tombstone or self._caught_up()

    def is_expired_earlier_file(self, record: Record) -> bool:
        """Return whether an earlier file of this name is beyond the artifact's lifetime, or its `newest`.

        A file is recreated every hour under one name, with a lifetime of a day. The name never expires,
        because each version restarts the lifetime. So each earlier file expires separately. A JSON Lines
        version ages from its own publication. Otherwise all versions of one file age together,
        from the publication of the last of them that we hold.

        Such a version may be removed although its name is listed (`Cause.OUTLIVED`). This node neither
        offers it to other nodes nor accepts an offer of it.
        """
        newest = self._catalog.get(record.key)
        if newest is None or not self._caught_up():
            return False
        if self._has_enough_files_since(record.attrs.began_at + 1, newest):
            return True
        # We may have offloaded the later files. Their holders then refuse this one, also in a drain.
        later_files = newest.attrs.rotations - record.attrs.rotations
        if self._versions.is_ours(record) and 0 < newest.attrs.kept_files <= later_files:
            return True
        if not newest.expires_at:
            return False
        if record.is_jsonl:
            return self._is_older_than_lifetime(record.attrs.published_at, newest)
        if not descent(record, newest).is_separate:
            return False  # It is an earlier state of the present file.
        if outlasts_expiry(record, newest):
            return False  # It was offloaded to be kept for good, so a later file's lifetime does not apply.
        return self._is_older_than_lifetime(self._last_of_same_file(record).attrs.published_at, newest)

    def _has_enough_files_since(self, time: int, newest: Record) -> bool:
        """Return whether we hold as many files of a name as its `newest` keeps, all begun at `time` or later.

        Only the files here count, so no node gives up old games for new ones that may never arrive.
        """
        if not (kept_files := newest.attrs.kept_files):
            return False
        held = self._versions.claimed_versions(newest.key)
        beginnings = {version.attrs.began_at for version in held if version.attrs.is_rotated}
        return sum(began_at >= time for began_at in beginnings) >= kept_files

    def _last_of_same_file(self, record: Record) -> Record:
        """Return the latest among `record` and the versions held that are states of the same file."""
        same_file = [
            held
            for held in self._versions.claimed_versions(record.key)
            if not descent(record, held).is_separate
        ]
        return max([record, *same_file], key=lambda held: held.sequence)

    def _is_older_than_lifetime(self, time: int, newest: Record) -> bool:
        """Return whether the lifetime that `newest` states has passed since a time in Unix milliseconds."""
        expires_at = newest.attrs._replace(published_at=time).expires_at
        # 0 means never. `expired_until` is the present time, as far as other members confirm our clock.
        return 0 < expires_at <= self._catalog.expired_until

    def is_offloaded_under_ended_name(self, record: Record) -> bool:
        """Return whether a version was offloaded, and a later file of its name has expired or was renamed.

        `unlisted_reason` reports such a version as ended, with its name. But the cluster may have the only
        copies of it, so `removal/guard.py` uses this to go on protecting it (`Claim.OFFLOADED`). The version
        must be pinned, or have neither a lifetime nor a series of its own (`outlasts_expiry`).
        """
        newest = self._catalog.get(record.key)
        if newest is None or not outlasts_expiry(record, newest):
            return False
        return self._catalog.is_renamed(newest) or self._catalog.unlisted(newest) is Unlisted.EXPIRED

    def source_state(self, extract: Record) -> Unlisted:
        """Return how the version from which an extract was made has ended.

        The result is `Unlisted.NO` if the source is listed, unknown, or only renamed. It is also `NO` if
        the extract or its source is pinned here, and for a record that is no extract.
        """
        source = extracted_from(extract)
        if source is None:
            return Unlisted.NO
        newest = self._catalog.get(source.key)
        if newest is None:
            return Unlisted.NO
        if self._flags.is_pinned(extract.key) or self._flags.is_pinned(source.key):
            return Unlisted.NO
        last_ended_sequence = newest.attrs.since
        if source.sequence <= last_ended_sequence:
            return Unlisted.WITHDRAWN
        if self._catalog.is_renamed(newest):
            return Unlisted.NO
        if unlisted := self._catalog.unlisted(newest):
            return unlisted
        return Unlisted.EXPIRED if self._is_outlived_remainder(extract, newest) else Unlisted.NO

    def _is_outlived_remainder(self, record: Record, newest: Record) -> bool:
        """Return whether a remainder's source was replaced too long ago, or too often since, for its name.

        A player has rotated its database for a month, and only then gets a `retention:` rule. The remainders
        were signed without a lifetime.
        """
        decision = decision_in(record)
        if decision is None or decision.sequence >= newest.sequence or not self._caught_up():
            return False
        since = decision.heir_began_at
        return self._is_older_than_lifetime(since, newest) or self._has_enough_files_since(since, newest)
