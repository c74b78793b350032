"""Bugs that the simulator must catch. Each has a short story of its name in `tests/stories/planted/`.

Loosen a check only while all of them are still caught.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import Any, NamedTuple

import pytest

from ringgossip.bucket.rules.gaps import Gaps
from ringgossip.checkpoints.rules.commits import Commits
from ringgossip.checkpoints.rules.copies.expired_downloads import ExpiredDownloads
from ringgossip.content.catalog import Catalog
from ringgossip.content.cutoffs import Cutoffs
from ringgossip.protocol.catalog import authorship, delivered, retention_rules
from ringgossip.protocol.catalog.authorship import Authorship
from ringgossip.protocol.catalog.pointer_rules import PointerRules
from ringgossip.protocol.catalog.retention_rules import RetentionRules
from ringgossip.protocol.catalog.version_choice import Choice
from ringgossip.protocol.core import Cause, RemoveCopy
from ringgossip.protocol.download.lifecycle import Lifecycle
from ringgossip.protocol.peer import PeerCore
from ringgossip.protocol.peer.queries import Queries
from ringgossip.protocol.policy.members import Members
from ringgossip.protocol.replicas.assignment.wants import Wants
from ringgossip.protocol.replicas.history.trash import Trash
from ringgossip.protocol.replicas.holdings.absent_holders import AbsentHolders
from ringgossip.protocol.replicas.holdings.claims import Claim
from ringgossip.protocol.replicas.holdings.inventory import Versions
from ringgossip.protocol.replicas.redundancy.backup_copies import BackupCopies
from ringgossip.protocol.replicas.redundancy.older_version_repair import OlderVersionRepair
from ringgossip.protocol.replicas.removal.eviction import Eviction
from ringgossip.protocol.replicas.removal.guard import Guard, Obstacle
from ringgossip.protocol.replicas.removal.removal_conditions import Unmet
from ringgossip.simulation.users import delivery_folder
from ringgossip.simulation.users.mirrored_saves import MirroredSaves
from ringgossip.wire import codec


class Bug(NamedTuple):
    """`owner.name` is replaced by `wrap(original)`. Its story then fails with `fault`."""

    fault: str
    owner: Any
    name: str
    wrap: Callable[[Any], Any]
    without_undo: bool = False  # The previous version that holders keep would make up for this bug.

    def plant(self, patch: pytest.MonkeyPatch) -> None:
        patch.setattr(self.owner, self.name, self.wrap(getattr(self.owner, self.name)))
        if self.without_undo:
            patch.setattr(Versions, "_undo_versions", lambda versions, key, **options: [])


def returns(value: object) -> Callable[[Any], Any]:
    return lambda original: lambda *arguments, **keys: value


def overlooks(obstacle: Obstacle) -> Callable[[Any], Any]:
    return lambda original: lambda *arguments: None if (why := original(*arguments)) == obstacle else why


def ignores_extended_messages(read: Any) -> Any:
    def strictly(decoder: Any, data: bytes) -> Any:
        message = read(decoder, data)
        return codec.UnknownMessage(0) if len(data) > len(codec.encode(message)) else message

    return strictly


def removes_outranked_at_once(check: Any) -> Any:
    def hastily(backups: Any, key: Any, now: float) -> Any:
        backups._guard.causes._unmet_for_outranked = lambda removal: None
        return [
            RemoveCopy(held, Cause.SURPLUS, "it is outranked")
            for held in backups._versions.claimed_versions(key)
        ]

    return hastily


BUGS = {
    "outranked_version_needs_no_keeper": Bug(
        "nothing_lost: the last copy was removed", BackupCopies, "_reconsider_copy", removes_outranked_at_once
    ),
    "token_nodes_may_be_the_only_keepers": Bug(
        "nothing_lost: an enrolled node relied on token nodes alone",
        Members,
        "_candidate_from_metadata",
        lambda original: lambda *arguments: replace(original(*arguments), enrolled=True),
    ),
    "ephemeral_pledges_suffice": Bug(
        "nothing_lost: a lasting node relied on ephemeral nodes alone",
        Guard,
        "obstacle",
        overlooks(Unmet.ONLY_EPHEMERAL),
    ),
    "offload_ignores_the_root": Bug(
        "nothing_lost: offload deleted a file that others had not verified",
        Guard,
        "offload_obstacle",
        lambda original: lambda self, key, expires, root=None: original(self, key, expires),
    ),
    "future_file_time_is_believed": Bug(
        "nothing_lost: a name expired too early",
        retention_rules,
        "position",
        lambda original: lambda record: (record.attrs.modified_ns // 10**6, *original(record)[1:]),
    ),
    "no_epoch_is_signed": Bug(
        "epochs_kept: the last copy of an earlier database was removed",
        authorship,
        "with_epoch",
        lambda original: lambda known, draft, *more: draft,
    ),
    "earlier_epochs_are_not_offered": Bug(
        "epochs_kept: a collector lacks games",
        OlderVersionRepair,
        "_offer",
        lambda original: lambda *arguments: [],
    ),
    "own_leftover_is_published": Bug(
        "latest_counts: a leftover replaced a deliberate publication",
        Authorship,
        "_is_own_leftover",
        returns(False),
        without_undo=True,
    ),
    "expiry_hides_nothing": Bug(
        "latest_counts: an expiry uncovered an earlier version",
        Catalog,
        "hides_older",
        returns(False),
    ),
    "scan_revives": Bug(
        "latest_counts: an artifact came back after its end",
        Authorship,
        "_same",
        lambda original: (
            lambda self, known, draft: (
                original(self, known, draft) and (draft.withdrawn or not known.withdrawn or draft.amends)
            )
        ),
    ),
    "expiry_cancels_every_download": Bug(
        "slow_served: expiry cancelled every download of a series",
        ExpiredDownloads,
        "_may_finish",
        returns(False),
    ),
    "last_checkpoint_is_removed": Bug(
        "slow_served: a node removed its last member of a series",
        Guard,
        "obstacle",
        overlooks(Claim.LAST_OF_SERIES),
    ),
    "pins_do_not_protect": Bug(
        "reports_true: a pinned copy was removed",
        Guard,
        "obstacle",
        overlooks(Claim.PINNED),
    ),
    "pin_restores_nothing": Bug(
        "reports_true: the author could not pin a file that it still has",
        Queries,
        "is_restorable",
        returns(False),
    ),
    "blocked_keep_is_not_reported": Bug(
        "reports_true: `keep:` is exceeded, and `status` is silent",
        Eviction,
        "problems",
        returns(()),
    ),
    "rename_ends_the_history": Bug(
        "space_returns: a version that `versions` keeps was removed",
        PeerCore,
        "withdraw",
        lambda original: lambda self, ticket, key, now, renamed: original(self, ticket, key, now),
    ),
    "cutoffs_end_nothing": Bug(
        "space_returns: `newest` leaves too many names",
        Cutoffs,
        "is_cut_off",
        returns(False),
    ),
    "cutoff_is_stored_only_with_its_checkpoint": Bug(
        "latest_counts: the bucket brought back what had ended",
        Gaps,
        "lacking",
        lambda original: (
            lambda self, newest: (
                None
                if newest.withdrawn and not self._contents.sequence(newest.key)
                else original(self, newest)
            )
        ),
    ),
    "inbox_forgets": Bug(
        "folders_right: an inbox got the same content twice",
        delivered.DeliveredPath,
        "was_taken",
        returns(False),
    ),
    "inbox_remembers_only_the_name": Bug(
        "latest_counts: an inbox lacks new content",
        delivered.DeliveredPath,
        "was_taken",
        lambda original: lambda entry, record: bool(entry.taken),
    ),
    "pointer_does_not_wait": Bug(
        "folders_right: a pointer came before its target", PointerRules, "is_target_there", returns(True)
    ),
    "pointer_holds_nothing": Bug(
        "folders_right: the target of a pointer was removed", delivered.Entries, "pointers", returns([])
    ),
    "flat_path_follows_the_latest_author": Bug(
        "folders_right: a flat path left its living author",
        Choice,
        "_first_living",
        lambda original: lambda self, listed, *more: listed,
    ),
    "by_node_gets_only_the_version_that_counts": Bug(
        "folders_right: `by_node` lacks an author's file",
        Choice,
        "versions_by_author",
        lambda original: (
            lambda self, slot: [
                one
                for one in original(self, slot)
                if not slot.origin or one == self.records(slot._replace(origin=""))[0]
            ]
        ),
    ),
    "previous_version_is_not_kept": Bug(
        "nothing_lost: the previous version of a shared model was removed",
        RetentionRules,
        "_allows_undo",
        returns(False),
    ),
    "history_is_not_kept": Bug(
        "nothing_lost: a version did not stay in the history",
        RetentionRules,
        "_allows_history",
        returns(False),
    ),
    "mirror_keeps_no_history": Bug(
        "nothing_lost: a version did not stay in the history", Trash, "would_accept", returns(False)
    ),
    "lifetime_is_halved": Bug(
        "nothing_lost: a version has a lifetime that no user gave",
        RetentionRules,
        "_terms",
        lambda original: lambda *arguments: original(*arguments)._replace(lifetime=10),
    ),
    "keep_only_warns": Bug(
        "space_returns: `keep:` is exceeded, and nothing is in the way",
        Guard,
        "obstacle",
        returns(Unmet.ONLY_EPHEMERAL),
    ),
    "commit_deletes_nothing": Bug(
        "saves_whole: a folder is not a committed state", Commits, "poll_tombstones", returns([])
    ),
    "mirror_sends_nothing": Bug(
        "saves_whole: the last whole save is not delivered",
        MirroredSaves,
        "scanned",
        lambda original: lambda *arguments: original(*arguments)[:0],
    ),
    "keepers_of_deleted_games_are_not_replaced": Bug(
        "nothing_lost: evicted games went with their last keeper",
        OlderVersionRepair,
        "_may_be_evicted",
        returns(False),
    ),
    "keepers_refuse_an_amendment": Bug(
        "reports_true: an artifact with a copy is listed as lost", Wants, "_renews_our_copy", returns(False)
    ),
    "download_of_a_live_file_never_moves": Bug("files_advance", Lifecycle, "may_move", returns(False)),
    "absent_holder_is_replaced_at_once": Bug(
        "no_needless_copy", AbsentHolders, "awaited_holders", returns([])
    ),
    "fields_of_a_newer_release_are_refused": Bug("L1", codec.Decoder, "read", ignores_extended_messages),
    "rewritten_log_is_appended_to": Bug(
        "folders_right: a log is not what its author wrote",
        delivery_folder,
        "may_append",
        lambda original: (
            lambda entry, record, once: original(
                entry._replace(epoch=delivered.epoch_of(record)), record, once
            )
        ),
    ),
}
