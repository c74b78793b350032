"""List the overwritten and deleted versions that members still have, and make one downloadable again.

A user wants yesterday's `model.pth` back. Its holders have moved that version to their trash (`trash.py`).
Nodes do not announce the contents of their trash, so the user's command sends a query (`HistoryWanted`) to
every linked member. There are two sorts of query:

- A listing returns one row for each version. Rows are unsigned, so they only inform the user.
- A *recall* selects versions of one name, by `sequence` or by a publication time `near`. The holder leases
  them for ten minutes, and announces them like any older version. The requester can then get their signed
  records and download them (`holdings/older_version_lookup.py`).

A query is a listing if both `sequence` and `near` are 0.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple

from ringgossip.content.record import ArtifactKey, Record
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import LINK, Out, Send
from ringgossip.protocol.links.rate_limits import PeerQuota
from ringgossip.protocol.replicas.history.trash import MAX_FILES, Trash
from ringgossip.wire.messages import MAX_HISTORY_ROWS, HistoryList, HistoryRow, HistoryWanted

# Versions recalled for a time. One is too few: sidecars and shards are published shortly before or after it.
_NEAREST: Final = 4
_MAX_ROWS: Final = 10 * MAX_FILES  # in one survey
_ROWS_PER_SECOND: Final = MAX_FILES // 2  # for each member; one that queries nonstop gets 2.5 % of a core
_SCANNED_PER_ROW: Final = 20  # Skipping this many versions costs as much as sending one row.
_TOKEN_SHARES: Final = 4  # One token admits many nodes, so all token nodes together count as this many.
_TOKEN_NODES: Final = PeerId(b"")  # the one account that all token nodes share in `_token_quota`
_MAX_REQUEST_ID: Final = 2**32 - 1


class NamedHistoryRow(NamedTuple):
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
    rows: dict[tuple[str, str, int], tuple[NamedHistoryRow, dict[PeerId, None]]] = field(default_factory=dict)

    def add(self, rows: tuple[HistoryRow, ...], holder: PeerId) -> None:
        """Merge one holder's rows into the survey. New versions beyond `_MAX_ROWS` are ignored."""
        for fields in rows:
            row = NamedHistoryRow(*fields)
            version = row.origin, row.name, row.sequence
            if version in self.rows:
                earliest, holders = self.rows[version]
                # Keep the earliest `ended_at`. A node that fetched the version only after it was overwritten
                # did not see that happen, and may report too late a time.
                if row.ended_at < earliest.ended_at:
                    earliest = row
                self.rows[version] = earliest, holders | {holder: None}
            elif len(self.rows) < _MAX_ROWS:
                self.rows[version] = row, {holder: None}


class TrashQueries:
    """Sends and answers these queries. It has no timers: a survey belongs to a user's command."""

    def __init__(self, context: Context, trash: Trash) -> None:
        self._context = context
        self._catalog = context.catalog
        self._versions = context.versions
        self._trash = trash
        self._surveys: dict[int, Survey] = {}
        self._last_request = 0
        self._quota = PeerQuota(_ROWS_PER_SECOND, _MAX_ROWS)
        self._token_quota = PeerQuota(_TOKEN_SHARES * _ROWS_PER_SECOND, _TOKEN_SHARES * _MAX_ROWS)

    # --- querying ---------------------------------------------------------------------------------

    def begin(self, query: HistoryWanted, now: float) -> tuple[Survey, Out]:
        """Put a query to ourselves and to the linked members. The caller must `end` the survey."""
        me = self._context.me
        peers = [peer for peer in self._context.dialing.peers() if self._context.membership.is_live(peer)]
        self._last_request = self._last_request % _MAX_REQUEST_ID + 1  # Ids wrap around to 1.
        survey = Survey(self._last_request, awaited=dict.fromkeys(peers))
        self._surveys[survey.request] = survey
        survey.add(self._rows(query), me)
        message = replace(query, request=survey.request)
        out = self._recall(query, me, now)
        for peer in peers:
            out.append(Send(peer, message, LINK))
        return survey, out

    def is_answered(self, survey: Survey) -> bool:
        """Return whether every queried member has answered, died, or lost its link to us."""
        linked = [peer for peer in survey.awaited if self._context.dialing.linked(peer)]
        return not self._context.placement.live_peers(linked)

    def on_history_list(self, answer: HistoryList, sender: PeerId) -> Out:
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

    def on_history_wanted(self, query: HistoryWanted, sender: PeerId, now: float) -> Out:
        """Return the messages that answer a member's query; none while it is over its rate limit.

        Recalled versions are announced first. So when the answer arrives, the member knows that we hold them.
        """
        quotas = {sender: self._quota}
        if not self._catalog.is_enrolled(sender):
            quotas[_TOKEN_NODES] = self._token_quota
        if not all(quota.has(account, now) for account, quota in quotas.items()):
            return []
        rows = self._rows(query)
        cost = self._cost_in_rows(query, len(rows))
        for account, quota in quotas.items():
            quota.spend(account, cost, now)
        out = self._recall(query, sender, now)
        for part in _answer_parts(query.request, rows):
            out.append(Send(sender, part, LINK))
        return out

    def _cost_in_rows(self, query: HistoryWanted, sent_rows: int) -> float:
        """Return what an answer counts toward the rate limit: 1, its rows, and the work of finding them."""
        if query.name:
            scanned = len(self._matches_in_trash(query))
        else:
            scanned = self._context.inventory.count() + MAX_FILES
        return 1 + sent_rows + scanned / _SCANNED_PER_ROW

    def _rows(self, query: HistoryWanted) -> tuple[HistoryRow, ...]:
        """Return a row for each matching version here that is no longer current; none for a recall."""
        if _is_recall(query):
            return ()
        records = [*self._matches_in_trash(query), *self._matches_in_inventory(query)]
        distinct_records = dict.fromkeys(records)  # A recalled version is in both.
        return tuple(self._row_of(record) for record in distinct_records)

    def _row_of(self, record: Record) -> HistoryRow:
        ended_at = self._trash.ended_at(record)
        return record.origin, record.name, record.sequence, record.size, record.attrs.published_at, ended_at

    def _matches_in_trash(self, query: HistoryWanted) -> list[Record]:
        """Return the versions in our trash that match a query's kind, name and origin."""
        if not query.name:
            return [record for record in self._trash.records() if _matches(query, record)]
        return [record for key in self._matching_keys(query) for record in self._trash.records(key)]

    def _matching_keys(self, query: HistoryWanted) -> list[ArtifactKey]:
        """Return the artifacts that a query with a name covers."""
        if query.kind not in self._catalog.kinds:
            return []
        file_name = query.name.decode(errors="replace")
        folder_name = f"{file_name}/"
        keys = []
        for name in (file_name, folder_name):
            for newest in self._catalog.named(query.kind, name):
                if _matches(query, newest):
                    keys.append(newest.key)
        return keys

    def _matches_in_inventory(self, query: HistoryWanted) -> Iterator[Record]:
        """Yield the matching overwritten or deleted versions that a claim keeps outside the trash."""
        held: Iterable[Record]
        if query.name:
            held = (
                record
                for key in self._matching_keys(query)
                for record in self._versions.held_with_claims(key)
            )
        else:
            held = self._context.inventory.versions()
        for record in filter(self._context.inventory.holds_whole, held):
            if not _matches(query, record) or not self._versions.claims_on(record):
                continue
            if self._is_overwritten(record) or self._catalog.is_unlisted(record.key):
                yield record

    def _is_overwritten(self, record: Record) -> bool:
        """Return whether a later version has replaced one that we hold."""
        has_newer_copy = self._versions.visible(record.key) != record
        is_growing_file = KINDS[record.kind].live
        if is_growing_file:
            return has_newer_copy
        # A model is also overwritten if the catalog has newer content that we have not downloaded yet.
        newest = self._catalog.get(record.key) or record
        return has_newer_copy or newest.root != record.root

    def _recall(self, query: HistoryWanted, requester: PeerId, now: float) -> Out:
        """Lease the requested versions from our trash, and announce them, at once to the requester.

        A query by time gets the `_NEAREST` versions to that time. A query that only lists gets none, and
        neither does a member that may not read them.
        """
        if not query.name or not _is_recall(query):
            return []
        is_remote = requester != self._context.me
        records = self._matches_in_trash(query)
        if is_remote:
            records = [
                record for record in records if not self._context.rules.read_refusal(requester, record)
            ]
        out: Out = []
        for record in _selected_by_recall(query, records):
            self._versions.hold_from_trash(record, now)
            out += self._context.replica_map.on_copy_added(record, [requester], now)
        if is_remote:
            # Another member may have recalled the version a moment ago, and its announcement is still queued.
            out += self._context.replica_map.catch_up(requester)
        return out


def _is_recall(query: HistoryWanted) -> bool:
    return query.sequence != 0 or query.near != 0


def _selected_by_recall(query: HistoryWanted, records: list[Record]) -> list[Record]:
    """Return the versions that have a recall's sequence or, if it has none, are nearest to its time."""
    if query.sequence:
        return [record for record in records if record.sequence == query.sequence]
    by_distance = sorted(records, key=lambda record: abs(record.attrs.published_at - query.near))
    return by_distance[:_NEAREST]


def _answer_parts(request: int, rows: tuple[HistoryRow, ...]) -> list[HistoryList]:
    """Split an answer's rows into messages. An empty answer has one, since the requester awaits the last."""
    parts = []
    for start in range(0, len(rows) or 1, MAX_HISTORY_ROWS):
        stop = start + MAX_HISTORY_ROWS
        parts.append(HistoryList(request, rows[start:stop], last=stop >= len(rows)))
    return parts


def _matches(query: HistoryWanted, record: Record) -> bool:
    """Return whether a query covers a version. An empty name or origin matches all; `a` also matches `a/`."""
    if record.kind != query.kind:
        return False
    if query.origin and record.origin != query.origin:
        return False
    if not query.name:
        return True
    return record.name.encode() in (query.name, query.name + b"/")
