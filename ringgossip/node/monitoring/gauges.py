"""The gauges that `/metrics` exports."""

import math
from collections import Counter
from collections.abc import Mapping

import trio

from ringgossip._base.disk_use import DiskUse
from ringgossip.identity.member import MemberState
from ringgossip.problems import HEALTHY
from ringgossip.results import Health
from ringgossip.runtime.engine import Engine


def gauges_of(engine: Engine, healthy: Health, skipped: int, lag: float) -> Mapping[str, tuple[str, float]]:
    """Return the gauges, as name -> (help text, value). `skipped` counts unpublished shared files."""
    query, now = engine.core.query, trio.current_time()
    ours = engine.certificate
    states = Counter(member.state for member in query.recent_members(now))
    # Alerts use the age, so that leaves out the time for which repair awaits a holder.
    below, oldest = query.count_under_replicated(), query.longest_shortage(now)
    breakers = Counter(breaker.state for _, breaker in query.breaker_views(now))
    return {
        "artifacts_below_copies": ("Artifacts with too few copies on other nodes", float(below)),
        "oldest_below_copies_seconds": ("Longest time that an artifact has had too few copies", oldest),
        "older_versions_below_copies": (
            "Older versions with data of their own that lack a copy which the cluster could hold",
            float(query.count_repairable_older_versions()),
        ),
        "lag_seconds": ("Age of the oldest change that is unsent, or late where it is wanted", lag),
        **{f"members_{state}": (f"Members that are {state}", float(states[state])) for state in MemberState},
        "breakers_open": ("Routes to peers whose circuit breaker is open", float(breakers["open"])),
        "breakers_half_open": ("Routes whose breaker is half open", float(breakers["half_open"])),
        "history_bytes": ("Bytes that the history takes on this disk", float(query.history_bytes())),
        **_disk_gauges(query.disk()),
        "certificate_expiry_timestamp_seconds": (
            "When this node's certificate expires, in Unix time",
            float(query.extended(ours).not_after),
        ),
        "token_node": ("1 if this node joined with a token", float(ours.grant is not None)),
        "healthy": ("1 unless this peer cannot do its work", float(healthy.healthy)),
        "degraded": ("1 if this peer needs attention", float(healthy.status != HEALTHY)),
        "artifacts": ("Artifacts that are listed", float(healthy.details["artifacts"])),
        "artifacts_missing": ("Artifacts wanted here and not complete", float(query.missing_version_count())),
        "artifacts_lost": (
            "Listed artifacts that no living member holds",
            float(healthy.details["lost"]),
        ),
        "shared_files_skipped": (
            "Files of shared folders that are not published",
            float(skipped),
        ),
        "transfer_bytes_per_second": (
            "Total rate of all downloads in progress",
            sum(transfer.bytes_per_second for transfer in query.transfers()),
        ),
    }


def _disk_gauges(use: DiskUse | None) -> Mapping[str, tuple[str, float]]:
    """Return the free and total bytes of the disk that holds `data:`; NaN until first measured."""
    free, size = (math.nan, math.nan) if use is None else (float(use.free), float(use.free + use.used))
    return {
        "disk_free_bytes": ("Free bytes on the disk of the data folder", free),
        "disk_size_bytes": ("Size of the disk of the data folder", size),
    }
