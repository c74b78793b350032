"""`versions` and `wait --version`: list the versions of a name, and wait for one of them.

Versions are found in two ways. Holders announce those in their inventory, and
`replicas/holdings/older_version_lookup.py` fetches their records and content. Those in a member's trash are
not announced, so `replicas/history/trash_queries.py` has to survey the members for them.
"""

from collections.abc import Iterable
from heapq import merge
from typing import Final

from ringgossip.content.record import ArtifactKey, Record
from ringgossip.errors import TimedOut, UsageError
from ringgossip.identity import PeerId
from ringgossip.identity.certificate import BUNDLE_SUFFIX
from ringgossip.kinds import KINDS
from ringgossip.protocol.catalog.version_choice import ANY_AUTHOR, Slot
from ringgossip.protocol.core import NEVER, Out
from ringgossip.protocol.peer.machines import Machines
from ringgossip.protocol.peer.verbs.wait import (
    is_intact,
    lacks_files,
    request_download,
    slot_of,
    wait_for_catalog,
    why_unknown,
)
from ringgossip.protocol.policy.receiving_rules import CODES
from ringgossip.protocol.replicas.history.trash_queries import Survey
from ringgossip.protocol.requests.answers import Arrived, HistoryRequest, KeptVersion, WaitRequest
from ringgossip.protocol.requests.tasks import Pause, Task
from ringgossip.wire.messages import HistoryWanted

ANY_NAME: Final = ""  # as the name of a `Slot` in a query about the trash
QUERY_TIMEOUT: Final = 5.0  # seconds that a listing waits for records from other peers
RENEW_INTERVAL: Final = 1.0  # seconds between the renewals of a fetch, which lapses without them
_MAX_ORIGIN_LENGTH: Final = 64
_MAX_NAMED: Final = 10  # Most version numbers that an error message lists.


def find(
    m: Machines, slot: Slot, deadline: float, sequence: int | None = None, *, across_tombstones: bool = False
) -> Task[list[tuple[Record, list[PeerId]]]]:
    """Query peers for the records that we lack, and return the available versions with their holders.

    With `sequence`, wait only for the records with that version number. With `across_tombstones`, include
    those from before a mirror ended the name, which only a user may bring back.
    """
    yield from wait_for_catalog(m, slot, deadline)
    deadline = min(deadline, m.tasks.now + QUERY_TIMEOUT)
    keys = [record.key for record in m.choice.records(slot)]
    out: Out = []
    for key in keys:
        out += m.older_versions.request_missing_records(key, m.tasks.now)
    if out:
        yield Pause(out, m.tasks.now)
    while any(m.older_versions.is_pending(key, sequence) for key in keys) and m.tasks.now < deadline:
        yield Pause([], deadline)
    return m.choice.obtainable(slot, across_tombstones=across_tombstones)


def find_near(m: Machines, slot: Slot, target: Record, deadline: float) -> Task[list[Record]]:
    """Return a name's available versions, after recalling those from the time of `target` from the trash."""
    query = _trash_query(slot, near=max(1, target.attrs.published_at))  # 0 would mean that no time is given.
    yield from _recall_from_trash(m, slot, query, deadline)
    available = yield from find(m, slot, deadline, across_tombstones=True)
    return [record for record, _holders in available]


def _trash_query(slot: Slot, sequence: int = 0, *, near: int = 0) -> HistoryWanted:
    origin = slot.origin[:_MAX_ORIGIN_LENGTH]  # No node has a longer name, and the message limits it.
    unnumbered = 0  # `trash_queries.begin` numbers the query.
    return HistoryWanted(unnumbered, slot.kind, origin, slot.name.encode(), sequence, near)


def _recall_from_trash(m: Machines, slot: Slot, query: HistoryWanted, deadline: float) -> Task[None]:
    """Have the members put the versions that match `query` back into their inventories."""
    governing_records = (m.catalog.record_governing_history(newest) for newest in m.choice.records(slot))
    keeps_history = any(record.attrs.history_from for record in governing_records)
    if keeps_history:
        yield from _survey_trash(m, query, deadline)


def _survey_trash(m: Machines, query: HistoryWanted, deadline: float) -> Task[Survey]:
    """Send the members a query about their trash, and return the answers that arrive in time."""
    deadline = min(deadline, m.tasks.now + QUERY_TIMEOUT)
    survey, out = m.trash_queries.begin(query, m.tasks.now)
    try:
        yield Pause(out, m.tasks.now)
        while not m.trash_queries.is_answered(survey) and m.tasks.now < deadline:
            yield Pause([], deadline)
    finally:
        m.trash_queries.end(survey)
    return survey


def list_history(m: Machines, request: HistoryRequest) -> Task[list[KeptVersion]]:
    """Return all versions of a name, or without a name all that can be brought back; the latest first."""
    slot = Slot(request.kind, request.origin or ANY_AUTHOR, request.name)
    yield from wait_for_catalog(m, slot, NEVER)
    if slot.name != ANY_NAME:
        announced = yield from find(m, slot, NEVER, across_tombstones=True)
        ended = yield from ended_versions(m, slot, NEVER)
        return merge_listings(slot.kind, announced, ended)
    ended = yield from ended_versions(m, slot, NEVER)
    files = (version for version in ended if not version.key.name.endswith(BUNDLE_SUFFIX))
    return sorted(files, key=lambda version: (-version.ended_at, version.key.name, -version.sequence))


def ended_versions(m: Machines, slot: Slot, deadline: float) -> Task[list[KeptVersion]]:
    """Return what the members' histories have of a name or, with `ANY_NAME`, of a kind."""
    survey = yield from _survey_trash(m, _trash_query(slot), deadline)
    ended = []
    for row, holders in survey.rows.values():
        key = ArtifactKey(slot.kind, row.origin, row.name)
        if row.sequence in m.older_records.fetchable_sequences(key):
            ended.append(KeptVersion(key, row.sequence, row.size, row.published_at, row.ended_at, [*holders]))
    return ended


def merge_listings(
    kind: str, announced: list[tuple[Record, list[PeerId]]], ended: list[KeptVersion]
) -> list[KeptVersion]:
    """Join the results of `find` and `ended_versions` for one name, the latest first.

    The announced versions keep their order, which is the one that decides which counts. Of the others we have
    no record, so their number places them: it runs on across authors, except for a growing file.
    """

    def recency(version: KeptVersion) -> tuple[int, int]:
        if KINDS[kind].live:
            return version.published_at, version.sequence
        return version.sequence, version.published_at

    unannounced = {(version.key, version.sequence): version for version in ended}
    announced_rows = []
    for record, holders in announced:
        row = unannounced.pop((record.key, record.sequence), None)
        if row is None:
            published_at = record.attrs.published_at
            row = KeptVersion(record.key, record.sequence, record.size, published_at, ended_at=0, holders=[])
        all_holders = list(dict.fromkeys(holders + row.holders))
        announced_rows.append(row._replace(holders=all_holders))
    unannounced_rows = sorted(unannounced.values(), key=recency, reverse=True)
    return list(merge(announced_rows, unannounced_rows, key=recency, reverse=True))


def resolve(m: Machines, slot: Slot, sequence: int, deadline: float) -> Task[Record | None]:
    """Return the version with this number; raise `UsageError` if several authors have one."""
    matches = yield from _find_numbered(m, slot, sequence, deadline)
    may_be_in_trash = any(
        newest.sequence >= sequence and newest.key not in matches for newest in m.choice.records(slot)
    )
    if may_be_in_trash:
        yield from _recall_from_trash(m, slot, _trash_query(slot, sequence), deadline)
        matches = yield from _find_numbered(m, slot, sequence, deadline)
    # Also consider each author's newest listed version, even if we know of no node that holds it yet.
    for newest in m.choice.records(slot):
        if not m.catalog.unlisted(newest) and newest.sequence == sequence:
            matches[newest.key] = newest
    # An author may have had both a file `best` and a folder `best/`. The slash chooses the folder.
    exact_matches = {key: record for key, record in matches.items() if key.name == slot.name}
    if exact_matches:
        matches = exact_matches
    if len(matches) > 1:
        origins = " and ".join(sorted(key.origin for key in matches))
        raise UsageError(f"{origins} each have a version {sequence} of {slot.name}: choose one with --origin")
    return next(iter(matches.values()), None)


def _find_numbered(
    m: Machines, slot: Slot, sequence: int, deadline: float
) -> Task[dict[ArtifactKey, Record]]:
    """Return each author's available version with this number."""
    available = yield from find(m, slot, deadline, sequence, across_tombstones=True)
    return {record.key: record for record, _holders in available if record.sequence == sequence}


def why_unavailable(m: Machines, slot: Slot, sequence: int, ended: Iterable[KeptVersion] = ()) -> str:
    """Return why no living member can provide a version. `ended` is a result of `ended_versions`."""
    newest_records = m.choice.records(slot)  # one for each author
    if not newest_records:
        if slot.origin:
            return f"{slot.origin} has not published it"
        return why_unknown(m)
    if not any(m.catalog.has_history(record) for record in newest_records):
        return f"it is {m.catalog.unlisted(newest_records[0])}"
    available = {record.sequence for record, _holders in m.choice.obtainable(slot)}
    available.update(version.sequence for version in ended if version.sequence != sequence)
    others = _available_text(sorted(available))
    if all(record.sequence < sequence for record in newest_records):
        return f"it is not published yet{others}; `ringgossip versions` lists the history"
    return (
        f"no living member is known to hold it{others}; "
        "`ringgossip versions` lists the history, and --keep-versions keeps more"
    )


def _available_text(sequences: list[int]) -> str:
    """Return the remark in an error message that lists the last of these version numbers."""
    if not sequences:
        return ""  # Holders do not announce their history, so there may be versions all the same.
    listing = ", ".join(str(sequence) for sequence in sequences[-_MAX_NAMED:])
    if len(sequences) > _MAX_NAMED:
        listing = f"..., {listing}"
    return f" (available: {listing})"


def fetch(m: Machines, record: Record) -> tuple[str, Out]:
    """Request a version's download; return why this node refuses to receive it, if it does, and effects."""
    newest = m.catalog.get(record.key)
    assert newest is not None
    code = m.fetching.refusal(m.me, record if newest.withdrawn else newest)
    # If another trainer ended it, it is still the newest.
    has_ended = m.catalog.has_ended_with_history(newest)
    refusal = _refusal_text(m, code, has_ended_with_history=has_ended)
    out: Out = []
    if record == newest and not has_ended:
        out += request_download(m, record)
    elif not refusal or record in m.versions.claimed_versions(record.key):
        out += m.fetching.mark_requested_if_backup(record)
        out += m.older_versions.fetch(record, m.tasks.now)
    return refusal, out


def _refusal_text(m: Machines, code: str, *, has_ended_with_history: bool) -> str:
    """Return a refusal code as text for the user; empty if it does not stop the fetch of a given version."""
    if code in ("", "storage_group"):
        return ""
    if code == "expired" and has_ended_with_history:
        return ""  # A user may bring back what a mirror has ended.
    return f"{m.name}: {CODES.get(code, code)}"


def is_on_shared_disk(m: Machines, record: Record) -> bool:
    """Return whether another node has put this very version on our shared disk."""
    shared_copy = m.shared_storage.shared_copy(record.key)
    return shared_copy is not None and shared_copy.record == record


def wait_for_version(m: Machines, ticket: int, request: WaitRequest) -> Task[Arrived]:
    """Return exactly the requested version once a verified copy is here."""
    slot = slot_of(request)
    sequence = request.version or 0
    deadline = m.tasks.now + request.timeout
    while True:
        record = yield from resolve(m, slot, sequence, deadline)
        if record is not None:
            if request.is_whole:
                m.demand.request_whole(record)
            # Fetch even if the version is already here, because that renews the lease that keeps it.
            refusal, out = fetch(m, record)
            if out:
                yield Pause(out, m.tasks.now)
            if is_on_shared_disk(m, record):
                return Arrived(record)
            if record in m.versions.claimed_versions(record.key) and not lacks_files(m, record, request):
                is_usable = yield from is_intact(m, ticket, record, deadline)
                # The copy may have been removed during the check.
                if is_usable and record in m.versions.claimed_versions(record.key):
                    return Arrived(record)
        now = m.tasks.now
        if now >= deadline:
            if record is None:
                why = why_unavailable(m, slot, sequence)
            elif refusal:
                why = refusal
            else:
                why = m.transfer.progress.progress_of(record.key, now) or "its download has not begun"
            what = f"version {sequence} of {slot.kind} {slot.name}"
            raise TimedOut(f"{what} is not here after {request.timeout:g} s: {why}")
        yield Pause([], min(deadline, now + RENEW_INTERVAL))
