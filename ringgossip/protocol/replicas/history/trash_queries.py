"""List the overwritten and deleted versions that members still have, and make one downloadable again.

A user wants yesterday's `model.pth` back. Its holders have moved that version to their *trash* (`trash.py`),
which is most of what the manual calls the history. Nodes do not announce the contents of their trash, so the
user's command sends a query (`HistoryWanted`) to every linked member. There are two sorts of query:

- A *listing* returns one row for each version. Rows are unsigned, so they only inform the user.
- A *recall* selects versions of one name, by `sequence` (the version number) or by a publication time `near`.
  The holder *leases* them, which keeps them for ten minutes, and announces them like any older version. The
  requester can then get their signed records and download them (`holdings/older_version_lookup.py`).

A query is a listing if both `sequence` and `near` are 0.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple

from ringgossip.content.record import ArtifactKey, Record
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import LINK, Out, Send
from ringgossip.protocol.links.rate_limits import PeerQuota
from ringgossip.protocol.membership.node_metadata import HISTORY
from ringgossip.protocol.replicas.history.trash import MAX_FILES, Trash
from ringgossip.wire.messages import MAX_HISTORY_ROWS, HistoryList, HistoryRow, HistoryWanted

# Versions recalled for a time. One is too few: sidecars and shards are published shortly before or after it.
_NEAREST: Final = 4
_MAX_ROWS: Final = 10 * MAX_FILES  # in one survey
_ROWS_PER_SECOND: Final = MAX_FILES // 2  # for each member; one that queries nonstop gets 2.5 % of a core
_SCANNED_PER_ROW: Final = 20  # Skipping this many versions costs as much as sending one row.
_TOKEN_SHARES: Final = 4  # One token admits many nodes, so all token nodes together count as this many.
_TOKEN_NODES: Final = PeerId(b"")


class Row(NamedTuple):
    """A `HistoryRow` with the names of its fields."""

    origin: str
    name: str
    sequence: int
    size: int
    published_at: int  # Unix milliseconds
    ended_at: int  # when the version was overwritten or deleted, in Unix milliseconds


@dataclass(slots=True)
class Survey:
    """The answers so far to one query."""

    request: int  # the id that matches answers to this query
    awaited: dict[PeerId, None]  # the members that have not finished answering
    # (origin, name, sequence) -> the row of that version, and the members that have it
    rows: dict[tuple[str, str, int], tuple[Row, dict[PeerId, None]]] = field(default_factory=dict)

    def add(self, rows: tuple[HistoryRow, ...], holder: PeerId) -> None:
        """Merge one holder's rows into the survey. New versions beyond `_MAX_ROWS` are ignored."""
        for row in map(Row._make, rows):
            version = row.origin, row.name, row.sequence
            if version in self.rows or len(self.rows) < _MAX_ROWS:
                known, holders = self.rows.get(version, (row, {}))
                # Keep the earliest `ended_at`. A node that fetched the version only after it was overwritten
                # did not see that happen, and may report too late a time.
                self.rows[version] = (
                    (row if row.ended_at < known.ended_at else known),
                    holders | {holder: None},
                )


class TrashQueries:
    """Sends and answers these queries. It has no timers: a survey belongs to a user's command."""

    def __init__(self, context: Context, trash: Trash) -> None:
        self._context = context
        self._catalog = context.catalog
        self._versions = context.versions
        self._trash = trash
        self._surveys: dict[int, Survey] = {}
        self._request = 0
        self._quota = PeerQuota(_ROWS_PER_SECOND, _MAX_ROWS)
        self._token_quota = PeerQuota(_TOKEN_SHARES * _ROWS_PER_SECOND, _TOKEN_SHARES * _MAX_ROWS)

    # --- querying ---------------------------------------------------------------------------------

    def begin(self, query: HistoryWanted, now: float) -> tuple[Survey, Out]:
        """Put a query to ourselves and to the linked members. The caller must `end` the survey."""
        context = self._context
        members = filter(None, map(context.membership.member, context.dialing.peers()))
        peers = [member.peer for member in members if member.is_live and HISTORY in member.facts.abilities]
        self._request = self._request % (2**32 - 1) + 1
        survey = self._surveys[self._request] = Survey(self._request, dict.fromkeys(peers))
        survey.add(self._rows(query), context.me)
        message = replace(query, request=survey.request)
        return survey, [*self._recall(query, context.me, now), *(Send(peer, message, LINK) for peer in peers)]

    def is_answered(self, survey: Survey) -> bool:
        """Return whether every queried member has answered, died, or lost its link to us."""
        linked = filter(self._context.dialing.linked, survey.awaited)
        return not self._context.placement.living(linked)

    def listed(self, answer: HistoryList, sender: PeerId) -> Out:
        """Add one part of a member's answer to its survey. Late and unrequested answers are ignored."""
        survey = self._surveys.get(answer.request)
        if survey is not None and sender in survey.awaited:
            survey.add(answer.rows, sender)
            if answer.last:
                del survey.awaited[sender]
        return []

    def end(self, survey: Survey) -> None:
        """Ignore further answers."""
        self._surveys.pop(survey.request, None)

    # --- answering --------------------------------------------------------------------------------

    def answer(self, query: HistoryWanted, sender: PeerId, now: float) -> Out:
        """Return the messages that answer a member's query; none while it is over its rate limit.

        Recalled versions are announced first. So when the answer arrives, the member knows that we hold them.
        """
        quotas = {sender: self._quota}
        if not self._catalog.is_enrolled(sender):
            quotas[_TOKEN_NODES] = self._token_quota
        if not all(quota.has(account, now) for account, quota in quotas.items()):
            return []
        rows = self._rows(query)
        scanned = len(self._in_trash(query)) if query.name else self._context.inventory.count() + MAX_FILES
        for account, quota in quotas.items():
            quota.spend(account, 1 + len(rows) + scanned / _SCANNED_PER_ROW, now)
        # Even without rows there is one part, since the requester waits for a part that is marked as last.
        parts = [
            rows[start : start + MAX_HISTORY_ROWS] for start in range(0, len(rows) or 1, MAX_HISTORY_ROWS)
        ]
        answers = [Send(sender, HistoryList(query.request, part, part is parts[-1]), LINK) for part in parts]
        return [*self._recall(query, sender, now), *answers]

    def _rows(self, query: HistoryWanted) -> tuple[HistoryRow, ...]:
        """Return a row for each matching version here that is no longer current; none for a recall."""
        is_recall = query.sequence or query.near
        if is_recall:
            return ()
        return tuple(
            (
                record.origin,
                record.name,
                record.sequence,
                record.size,
                record.life.published_at,
                self._trash.ended_at(record),
            )
            for record in dict.fromkeys((*self._in_trash(query), *self._claimed(query)))
        )

    def _in_trash(self, query: HistoryWanted) -> list[Record]:
        """Return the versions in our trash that match a query's kind, name and origin."""
        if not query.name:
            return [record for record in self._trash.records() if _matches(query, record)]
        return [record for key in self._keys(query) for record in self._trash.records(key)]

    def _keys(self, query: HistoryWanted) -> list[ArtifactKey]:
        """Return the artifacts that a query with a name covers."""
        wanted = query.name.decode(errors="replace")
        names = (wanted, f"{wanted}/") if query.kind in self._catalog.kinds else ()
        named = (newest for name in names for newest in self._catalog.named(query.kind, name))
        return [newest.key for newest in named if _matches(query, newest)]

    def _claimed(self, query: HistoryWanted) -> Iterator[Record]:
        """Yield the matching versions that were overwritten or deleted, but that we keep outside the trash.

        Such a version has a *claim*: a reason to keep it, such as a pin or a lease.
        """
        of_name = (record for key in self._keys(query) for record in self._versions.claims(key))
        for record in of_name if query.name else self._context.inventory.versions():
            if not _matches(query, record) or not self._versions.claims_on(record):
                continue
            is_outdated = self._versions.visible(record.key) != record  # It is not our newest copy.
            is_growing_file = KINDS[record.kind].live
            if not is_growing_file:
                # A model is also outdated if the catalog has newer content that we have not downloaded yet.
                is_outdated |= (self._catalog.get(record.key) or record).root != record.root
            if is_outdated or self._catalog.is_unlisted(record.key):
                yield record

    def _recall(self, query: HistoryWanted, requester: PeerId, now: float) -> Out:
        """Lease the requested versions from our trash, and announce them, at once to the requester.

        A query by time gets the `_NEAREST` versions to that time. A query that only lists gets none, and
        neither does a member that may not read them.
        """
        is_recall = query.name and (query.sequence or query.near)
        if not is_recall:
            return []
        refusal = self._context.rules.read_refusal
        is_local = requester == self._context.me
        records = [record for record in self._in_trash(query) if is_local or not refusal(requester, record)]
        if query.sequence:
            records = [record for record in records if record.sequence == query.sequence]
        else:
            by_distance = sorted(records, key=lambda record: abs(record.life.published_at - query.near))
            records = by_distance[:_NEAREST]
        out: Out = []
        for record in records:
            self._versions.recall(record, now)
            out += self._context.replica_map.held(record, [requester], now)
        # Another member may have recalled the version a moment ago, and its announcement is still queued.
        return out if is_local else out + self._context.replica_map.catch_up(requester)


def _matches(query: HistoryWanted, record: Record) -> bool:
    """Return whether a query covers a version. An empty name or origin matches all; `a` also matches `a/`."""
    is_named = not query.name or record.name.encode() in (query.name, query.name + b"/")
    return record.kind == query.kind and is_named and query.origin in ("", record.origin)
