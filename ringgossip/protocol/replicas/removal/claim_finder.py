"""Find the claims on a copy, such as a pin or a peer's running download.

This is the first half of the check in `guard.py`. `holdings/claims.py` describes each claim.
"""

from collections.abc import Callable, Iterable

from ringgossip.content.catalog import Unlisted
from ringgossip.content.extracts import is_extract
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.sidecars import is_bundle, subject_of
from ringgossip.kinds import KINDS
from ringgossip.protocol.catalog.authorship import Authorship
from ringgossip.protocol.context import Context
from ringgossip.protocol.interfaces.retention import LastCheckpointRules
from ringgossip.protocol.replicas.holdings.claims import Claim


class ClaimFinder:
    """Gathers the claims on a copy from the state machines that have a use for it."""

    def __init__(
        self,
        context: Context,
        *,
        last_checkpoints: LastCheckpointRules,
        authorship: Authorship,
        needs_successor: Callable[[ArtifactKey], bool],
    ) -> None:
        self._name = context.name
        self._catalog = context.catalog
        self._rules = context.rules
        self._flags = context.flags
        self._inventory = context.inventory
        self._versions = context.versions
        self._ended_versions = context.ended_versions
        self._demand = context.demand
        self._serving = context.serving
        self._last_checkpoints = last_checkpoints
        self._authorship = authorship
        self._needs_successor = needs_successor
        self._collected: dict[Record, None] = {}  # databases that the local collector has read

    def on_collector_read(self, records: Iterable[Record]) -> None:
        """Set the versions that the local collector has read."""
        self._collected = dict.fromkeys(records)

    def claims(self, record: Record, *, is_pledged: bool) -> Claim:
        """Return every reason for which this node holds a copy. `is_pledged`: a peer relies on it."""
        is_visible = self._versions.visible(record.key) == record
        claims = self._versions.claims_on(record)
        for claim, applies in (
            (Claim.PINNED, self._flags.is_pinned(record.key)),
            (Claim.REVOKED_GAMES, self._is_republished_by_us(record)),
            (Claim.OTHERS_GAMES, self._is_extract_of_listed(record)),
            (Claim.OFFLOADED, self._is_offloaded(record)),
            (Claim.RENAMED, self._is_history_of_renamed(record)),
            (Claim.LAST_OF_SERIES, self._last_checkpoints.is_last_of_series(record)),
            (Claim.SIDECARS, self._is_sidecar_of_held_file(record)),
            (Claim.PLEDGED, is_pledged),
            (
                Claim.PULLED,
                self._versions.is_pulled(record) or self._authorship.is_signing_content_of(record),
            ),
            (Claim.PULLED, is_visible and self._is_rest_of_pulled_save(record)),
            (Claim.UNDELIVERED, self._awaits_delivery(record)),
            (Claim.UNCOLLECTED, self._awaits_collector(record)),
            (Claim.UNCOMPARED, is_visible and self._needs_successor(record.key)),
            (Claim.EARLIER_ARRIVING, self._versions.awaits_earlier(record)),
            (Claim.SET_ASIDE, is_visible and self._ended_versions.is_set_aside(record.key)),
            (Claim.SET_ASIDE, not is_visible and self._is_requested_after_deletion(record)),
        ):
            if applies:
                claims |= claim
        return claims

    def _is_rest_of_pulled_save(self, record: Record) -> bool:
        """Return whether a slow node is downloading this deleted checkpoint, a few files at a time."""
        is_deleted = bool(record.attrs.partners) and self._catalog.is_unlisted(record.key)
        return is_deleted and self._serving.is_save_pulled(record)

    def _is_requested_after_deletion(self, record: Record) -> bool:
        """Return whether a user has just requested this old version of a file deleted from a mirror."""
        if not self._versions.is_leased(record):
            return False
        newest = self._catalog.get(record.key)
        return newest is not None and self._catalog.has_ended_with_history(newest)

    def _is_republished_by_us(self, record: Record) -> bool:
        """Return whether these are a revoked node's games that we have published again as our own.

        `revoke --keep-games-except` (`cli/kept_games.py`) publishes node A's `games.db` as our `A/games.db`,
        or with its sequence as `A/7/games.db`. A's version stays here while ours is listed.
        """
        if not KINDS[record.kind].has_games:
            return False
        if self._ended_versions.unlisted_reason(record) is not Unlisted.RETIRED:
            return False
        names = (f"{record.origin}/{record.name}", f"{record.origin}/{record.sequence}/{record.name}")
        for name in names:
            republished = self._catalog.get(ArtifactKey(record.kind, self._name, name))
            if republished is not None and not self._catalog.unlisted(republished):
                return True
        return False

    def _is_extract_of_listed(self, record: Record) -> bool:
        """Return whether a copy is an extract that has ended only because its holder was retired.

        Node B made an extract of the rows that were deleted from A's database, and was then retired. While
        A's database is listed, those rows are still wanted.
        """
        if not is_extract(record.key) or self._ended_versions.unlisted_reason(record) is not Unlisted.RETIRED:
            return False
        is_withdrawn = self._ended_versions.is_withdrawn_or_expired(record)
        if is_withdrawn:
            return False
        has_database_ended = bool(self._ended_versions.source_state(record))
        return not has_database_ended

    def _is_offloaded(self, record: Record) -> bool:
        """Return whether a version was offloaded and has not ended itself, even if its name has expired."""
        if not record.attrs.offloaded:
            return False
        if not self._ended_versions.unlisted_reason(record):
            return True
        # Its name has ended. That spares it if only a later file of that name has expired or was renamed.
        return self._ended_versions.is_offloaded_under_ended_name(record)

    def _is_history_of_renamed(self, record: Record) -> bool:
        """Return whether `versions: N` keeps this version under a name whose file was renamed."""
        if record.attrs.versions <= 1:
            return False
        newest = self._catalog.get(record.key)
        return newest is not None and self._catalog.is_renamed(newest)

    def _is_sidecar_of_held_file(self, record: Record) -> bool:
        """Return whether these are the expired sidecars of a checkpoint that is here, or still arriving.

        They stay with it if they expired by count (`is_rotated_out`), but not if they expired by age.
        """
        if not is_bundle(record):
            return False
        newest = self._catalog.get(record.key)
        if newest is None or not self._catalog.is_rotated_out(newest):
            return False
        checkpoint = record.key._replace(name=subject_of(record.name))
        is_arriving = any(partial.key == checkpoint for partial, _ in self._inventory.partial.values())
        return is_arriving or self._versions.visible(checkpoint) is not None

    def _awaits_delivery(self, record: Record) -> bool:
        """Return whether a `deliver:` folder still needs this copy of a listed artifact.

        The folder learns that an artifact has ended only once our copy is removed. If it could claim that
        copy, each would wait for the other.
        """
        return self._demand.is_undelivered(record) and not self._catalog.is_unlisted(record.key)

    def _awaits_collector(self, record: Record) -> bool:
        """Return whether this node merges databases (`collect:`), and has yet to read this listed one."""
        if not self._rules.settings.collects:
            return False
        if not KINDS[record.kind].has_games or record.is_jsonl:
            return False  # The collector reads only databases.
        if record in self._collected:
            return False
        has_name_ended = self._catalog.is_unlisted(record.key)
        if has_name_ended:
            return False
        # An older version can end while its name is listed: its own lifetime may have passed.
        has_version_ended = bool(self._catalog.unlisted(record))
        return not has_version_ended
