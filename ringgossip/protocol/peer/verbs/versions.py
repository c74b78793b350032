"""`versions` and `wait --version`. `replicas/holdings/older_version_lookup.py` finds and downloads older versions."""

from collections.abc import Iterable
from heapq import merge
from typing import Final

from ringgossip.content.record import ArtifactKey, Record
from ringgossip.errors import TimedOut, UsageError
from ringgossip.identity import PeerId
from ringgossip.identity.certificate import BUNDLE_SUFFIX
from ringgossip.kinds import KINDS
from ringgossip.protocol.catalog.choice import Slot
from ringgossip.protocol.core import NEVER, Out
from ringgossip.protocol.peer.machines import Machines
from ringgossip.protocol.peer.verbs.wait import ask, first_exchange, is_intact, slot_of
from ringgossip.protocol.policy.eligibility import CODES
from ringgossip.protocol.replicas.history.trash_queries import Survey
from ringgossip.protocol.requests.answers import Arrived, HistoryRequest, KeptVersion, WaitRequest
from ringgossip.protocol.requests.tasks import Pause, Task
from ringgossip.wire.messages import HistoryWanted

QUERY_TIMEOUT: Final = 5.0  # seconds that a listing waits for records from other peers
RENEW: Final = 1.0  # seconds between the renewals of a fetch, which lapses without them
_MAX_ORIGIN: Final = 64
_MAX_NAMED: Final = 10  # Most version numbers that an error message lists.


def find(
    m: Machines, slot: Slot, deadline: float, sequence: int | None = None, *, across_ends: bool = False
) -> Task[list[tuple[Record, list[PeerId]]]]:
    """Query peers for the records that we lack, and return the available versions with their holders.

    With `sequence`, wait only for the records with that version number. With `across_ends`, include those
    from before a mirror ended the name, which only a user may bring back.
    """
    yield from first_exchange(m, slot, deadline)
    deadline = min(deadline, m.tasks.now + QUERY_TIMEOUT)
    keys = [record.key for record in m.choice.records(slot)]
    if out := [effect for key in keys for effect in m.older_versions.request(key, m.tasks.now)]:
        yield Pause(out, m.tasks.now)
    while any(m.older_versions.is_pending(key, sequence) for key in keys) and m.tasks.now < deadline:
        yield Pause([], deadline)
    return m.choice.obtainable(slot, across_ends=across_ends)


def find_near(m: Machines, slot: Slot, target: Record, deadline: float) -> Task[list[Record]]:
    """Return a name's available versions, after recalling those from the time of `target` from the trash."""
    query = _query(slot, near=max(1, target.life.published_at))
    yield from _recall(m, slot, query, deadline)
    found = yield from find(m, slot, deadline, across_ends=True)
    return [record for record, _ in found]


def _query(slot: Slot, sequence: int = 0, *, near: int = 0) -> HistoryWanted:
    origin = slot.origin[:_MAX_ORIGIN]  # No node has such a name, and members would reject the message.
    return HistoryWanted(0, slot.kind, origin, slot.name.encode(), sequence, near)


def _recall(m: Machines, slot: Slot, query: HistoryWanted, deadline: float) -> Task[None]:
    if any(m.catalog.history_terms(newest).life.history_from for newest in m.choice.records(slot)):
        yield from _survey(m, query, deadline)


def _survey(m: Machines, query: HistoryWanted, deadline: float) -> Task[Survey]:
    deadline = min(deadline, m.tasks.now + QUERY_TIMEOUT)
    survey, out = m.recall.begin(query, m.tasks.now)
    try:
        yield Pause(out, m.tasks.now)
        while not m.recall.is_answered(survey) and m.tasks.now < deadline:
            yield Pause([], deadline)
    finally:
        m.recall.end(survey)
    return survey


def list_history(m: Machines, request: HistoryRequest) -> Task[list[KeptVersion]]:
    """Return all versions of a name, or without a name all that can be brought back; the latest first."""
    slot = Slot(request.kind, request.origin or "", request.name)
    yield from first_exchange(m, slot, NEVER)
    announced = (yield from find(m, slot, NEVER, across_ends=True)) if slot.name else []
    ended = yield from ended_versions(m, slot, NEVER)
    if slot.name:
        return merged(slot.kind, announced, ended)
    files = (version for version in ended if not version.key.name.endswith(BUNDLE_SUFFIX))
    return sorted(files, key=lambda version: (-version.ended_at, version.key.name, -version.sequence))


def ended_versions(m: Machines, slot: Slot, deadline: float) -> Task[list[KeptVersion]]:
    """Return what the members' histories have of a name or, if that is empty, of a kind."""
    survey = yield from _survey(m, _query(slot), deadline)
    found = []
    for row, peers in survey.rows.values():
        key = ArtifactKey(slot.kind, row.origin, row.name)
        if row.sequence in m.older_versions.sequences(key):
            found.append(KeptVersion(key, row.sequence, row.size, row.published_at, row.ended_at, [*peers]))
    return found


def merged(
    kind: str, announced: list[tuple[Record, list[PeerId]]], ended: list[KeptVersion]
) -> list[KeptVersion]:
    """Join the results of `find` and `ended_versions` for one name, the latest first.

    The announced versions keep their order, which is the one that decides which counts. Of the others we have
    no record, so their number places them: it runs on across authors, except for a growing file.
    """

    def recency(version: KeptVersion) -> tuple[int, int, int]:
        return 0 if KINDS[kind].live else version.sequence, version.published_at, version.sequence

    rows = {(version.key, version.sequence): version for version in ended}
    known = []
    for record, holders in announced:
        version = KeptVersion(record.key, record.sequence, record.size, record.life.published_at, 0, holders)
        version = rows.pop((record.key, record.sequence), version)
        known.append(version._replace(holders=list(dict.fromkeys([*holders, *version.holders]))))
    return list(merge(known, sorted(rows.values(), key=recency, reverse=True), key=recency, reverse=True))


def resolve(m: Machines, slot: Slot, sequence: int, deadline: float) -> Task[Record | None]:
    """Return the version with this number; raise `UsageError` if several authors have one."""
    found = yield from find(m, slot, deadline, sequence, across_ends=True)
    known = {record.key for record, _ in found if record.sequence == sequence}
    if any(newest.sequence >= sequence and newest.key not in known for newest in m.choice.records(slot)):
        yield from _recall(m, slot, _query(slot, sequence), deadline)
        found = yield from find(m, slot, deadline, sequence, across_ends=True)
    # Also consider each author's newest listed version, even if we know of no node that holds it yet.
    newest = [record for record in m.choice.records(slot) if not m.catalog.unlisted(record)]
    matches = {
        record.key: record
        for record in (*(record for record, _ in found), *newest)
        if record.sequence == sequence
    }
    # An author may have had both a file `best` and a folder `best/`. The slash chooses the folder.
    matches = {key: record for key, record in matches.items() if key.name == slot.name} or matches
    if len(matches) > 1:
        origins = " and ".join(sorted(key.origin for key in matches))
        raise UsageError(f"{origins} each have a version {sequence} of {slot.name}: choose one with --origin")
    return next(iter(matches.values()), None)


def why_unavailable(m: Machines, slot: Slot, sequence: int, ended: Iterable[KeptVersion] = ()) -> str:
    """Return why no living member can provide a version. `ended` is a result of `ended_versions`."""
    newest = m.choice.records(slot)
    if not newest:
        return f"{slot.origin} has not published it" if slot.origin else "no node has published it"
    if not any(map(m.catalog.has_history, newest)):
        return f"it is {m.catalog.unlisted(newest[0])}"
    announced = {record.sequence for record, _ in m.choice.obtainable(slot)}
    numbers = sorted(announced.union(version.sequence for version in ended if version.sequence != sequence))
    listing = "..., " * (len(numbers) > _MAX_NAMED) + ", ".join(map(str, numbers[-_MAX_NAMED:]))
    # Holders do not announce their history, so an empty list does not mean that there is no version.
    others = f" (available: {listing})" if listing else ""
    if all(record.sequence < sequence for record in newest):
        return f"it is not published yet{others}; `ringgossip versions` lists the history"
    return (
        f"no living member is known to hold it{others}; "
        "`ringgossip versions` lists the history, and --keep-versions keeps more"
    )


def fetch(m: Machines, record: Record) -> tuple[str, Out]:
    """Request a version's download; return why this node refuses to receive it, if it does, and effects."""
    newest = m.catalog.get(record.key)
    assert newest is not None
    code, out = m.fetching.refusal(m.me, record if newest.withdrawn else newest), Out()
    # If another trainer ended it, it is still the newest.
    has_ended = m.catalog.has_ended_with_history(newest)
    is_refused = code not in ("", "storage_group") and not (has_ended and code == "expired")
    if record == newest and not has_ended:
        out = ask(m, record)
    elif not is_refused or record in m.versions.held(record.key):
        out = m.fetching.claim(record) + m.older_versions.fetch(record, m.tasks.now)
    return f"{m.name}: {CODES.get(code, code)}" if is_refused else "", out


def is_shown(m: Machines, record: Record) -> bool:
    """Return whether another node has put this very version on our shared disk."""
    shown = m.shared_storage.shared_copy(record.key)
    return shown is not None and shown.record == record


def wait(m: Machines, ticket: int, request: WaitRequest) -> Task[Arrived]:
    """Return exactly the requested version once a verified copy is here."""
    slot, sequence, deadline = slot_of(request), request.version or 0, m.tasks.now + request.timeout
    while True:
        record = yield from resolve(m, slot, sequence, deadline)
        if record is not None:
            # Fetch even if the version is already here, because that renews the lease that keeps it.
            refusal, out = fetch(m, record)
            if out:
                yield Pause(out, m.tasks.now)
            if is_shown(m, record):
                return Arrived(record)
            is_here = record in m.versions.held(record.key)
            is_here = is_here and (yield from is_intact(m, ticket, record, deadline))
            if is_here and record in m.versions.held(record.key):
                return Arrived(record)
        now = m.tasks.now
        if now >= deadline:
            if record is None:
                why = why_unavailable(m, slot, sequence)
            else:
                why = (
                    refusal
                    or m.transfer.progress.progress_of(record.key, now)
                    or "its download has not begun"
                )
            what = f"version {sequence} of {slot.kind} {slot.name}"
            raise TimedOut(f"{what} is not here after {request.timeout:g} s: {why}")
        yield Pause([], min(deadline, now + RENEW))
