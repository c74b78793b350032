"""Typed problems, and the one verdict that `status`, `/health`, `doctor`, `top` and the page show.

A subsystem returns its own problems, made with `problem`. Logic reads `code` and `severity`; `text` and
`remedy` are for people, and may be reworded in any release.
"""

from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

FATAL: Final = "fatal"  # The peer cannot do its work.
ERROR: Final = "error"  # A part of its work fails.
WARNING: Final = "warning"  # Everything works, but probably not as the user intends, or not for long.
NOTE: Final = "note"  # No action is needed.
SEVERITIES: Final = (FATAL, ERROR, WARNING, NOTE)

HEALTHY: Final = "healthy"
DEGRADED: Final = "degraded"
UNHEALTHY: Final = "unhealthy"

# The remedy of `cluster_too_small` begins so while `copies` has its default. `status` omits the note then.
USUAL_IN_A_SMALL_CLUSTER: Final = "that is usual with few machines"

# A token has only the first machine's address, but any member admits its holder.
THROUGH_ANOTHER_MEMBER: Final = (
    "if another member runs, start this peer with RINGGOSSIP_SEEDS=ITS_HOST:7946 in front of the same command"
)

# Code -> severity. Causes come before their symptoms, because the first problem is the peer's summary.
# Codes are released: add one, with its row in docs/reference/problem-codes.md, but never rename one.
CODES: Final = {
    "stopped": FATAL,
    "node_lost": FATAL,
    "node_retired": FATAL,
    "certificate_expired": FATAL,
    "gossip_key_refused": FATAL,
    "disk_failed": FATAL,
    "package_replaced": ERROR,
    "disk_error": ERROR,
    "peer_too_old": ERROR,
    "bad_chunks": ERROR,
    "holders_unreachable": ERROR,
    "downloads_blocked": ERROR,
    "quota_reached": ERROR,
    "source_overwritten": ERROR,
    "no_other_copy": ERROR,
    "bucket_failing": ERROR,
    "collecting_fails": ERROR,
    "share_not_permitted": ERROR,
    "deliver_not_permitted": ERROR,
    "not_delivered": ERROR,
    "command_failed": ERROR,
    "nothing_arrives": ERROR,
    "transfers_fail": ERROR,
    "seed_refused": ERROR,
    "alone": ERROR,
    "catalog_unknown": ERROR,
    "disk_limit": ERROR,
    "budget_spent": ERROR,
    "snapshot_deferred": ERROR,
    "certificate_expires": ERROR,
    "address_taken": ERROR,
    "token_ends": ERROR,
    "folder_stalled": WARNING,
    "artifacts_lost": WARNING,
    "not_published": WARNING,
    "items_wait": WARNING,
    "games_in_doubt": WARNING,
    "original_lost": WARNING,
    "save_in_doubt": WARNING,
    "lagging": WARNING,
    "bucket_dropped": WARNING,
    "games_continued": WARNING,
    "new_cluster": WARNING,
    "leftover_file": WARNING,
    "model_went_back": WARNING,
    "delivery_incomplete": WARNING,
    "keep_withholds": WARNING,
    "keep_blocked": WARNING,
    "name_unused_elsewhere": WARNING,
    "predecessors_kept": WARNING,
    "deleted_games_not_kept": WARNING,
    "deleted_games_set_aside": WARNING,
    "backups_blocked": WARNING,
    "newest_blocked": WARNING,
    "mirror_holds_back": WARNING,
    "expiry_blocked": WARNING,
    "replica_written": WARNING,
    "links_need_peer": WARNING,
    "journals_shared": WARNING,
    "disk_size_unknown": WARNING,
    "locale_not_utf8": WARNING,
    "disk_filling": WARNING,
    "protection_dropped": WARNING,
    "many_artifacts": WARNING,
    "names_running_out": WARNING,
    "token_filling": WARNING,
    "authority_absent": WARNING,
    "single_relay": WARNING,
    "https_port_closed": WARNING,
    "status_port_open": WARNING,
    "original_withdrawn": NOTE,
    "leaving": NOTE,
    "holders_awaited": NOTE,
    "keep_reached": NOTE,
    "growing_files_kept": NOTE,
    "name_not_started": NOTE,
    "disk_busy": NOTE,
    "not_followed": NOTE,
    "copied_whole": NOTE,
    "not_pruned": NOTE,
    "deleted_pile_up": NOTE,
    "left_behind": NOTE,
    "cluster_too_small": NOTE,
    "one_zone": NOTE,
}
_ORDER: Final = {code: index for index, code in enumerate(CODES)}


class Problem(NamedTuple):
    """What is wrong (`text`), and what to do (`remedy`). Each is one line without a final period."""

    code: str
    severity: str
    text: str
    remedy: str
    about: str = ""  # the token that the problem concerns; empty if it concerns the node that reports it

    @property
    def message(self) -> str:
        """The text and the remedy in one line."""
        return f"{self.text}; {self.remedy}" if self.remedy else self.text

    @property
    def degrades(self) -> bool:
        """Whether a peer with this problem is not healthy."""
        return self.severity in (FATAL, ERROR)

    def to_json(self) -> dict[str, Any]:
        """Return the problem as a JSON object."""
        return self._asdict()

    @classmethod
    def read(cls, data: Mapping[str, Any]) -> Problem:
        """Build a problem from `to_json`, ignoring keys that a newer peer adds."""
        return cls(*(data.get(field, "") for field in cls._fields))


def problem(code: str, text: str, remedy: str, about: str = "") -> Problem:
    """Return a problem with the severity that `CODES` gives its code."""
    return Problem(code, CODES[code], text, remedy, about)


def urgency(one: Problem) -> tuple[int, int]:
    """Return the sort key that puts the worst problem first. A newer peer may send unknown values."""
    severity = one.severity if one.severity in SEVERITIES else WARNING
    return SEVERITIES.index(severity), _ORDER.get(one.code, len(_ORDER))


def verdict(problems: Iterable[Problem]) -> str:
    """Return `unhealthy`, `degraded` or `healthy`. Warnings and notes leave a peer healthy."""
    severities = {one.severity for one in problems}
    return UNHEALTHY if FATAL in severities else DEGRADED if ERROR in severities else HEALTHY
