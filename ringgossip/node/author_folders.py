"""Learn what the shared folders of all living authors hold now, for `wait --all`.

A trainer needs minutes to publish 100,000 files, so the catalog shows only a part of its data set. The reader
therefore asks each member that may have such a folder. That author scans it, waits until it has published
what the scan found, and then lists its names page by page. The reader repeats its request until it has the
page, so a lost link needs no care, and goes on once its catalog has those versions.

A mirror ends old shards only once the reader has the new ones, so a second round lists what has ended.
"""

from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import count
from typing import Final

import trio

from ringgossip._base.clock import wall_time
from ringgossip.content.record import ArtifactKey
from ringgossip.errors import OperationFailed
from ringgossip.identity import PeerId
from ringgossip.identity.certificate import allows_kind
from ringgossip.node.shares import Shares
from ringgossip.protocol.core import FolderMessage
from ringgossip.protocol.membership.node_metadata import kinds_of
from ringgossip.runtime.engine import Engine
from ringgossip.wire.messages import MAX_FOLDER_ROWS, MAX_FOLDER_TEXT, FolderListed, FolderWanted

_REPEAT_SECONDS: Final = 1.0
_CATALOG_POLL: Final = 0.1
_FORGET_SECONDS: Final = 60.0  # An author drops a listing that is no longer requested.
_SCANNING: Final = "it has not finished scanning its folder"
_MAX_LISTINGS: Final = 8  # at once, for each reader

_Rows = tuple[tuple[bytes, int], ...]


@dataclass(slots=True)
class _Listing:
    """An author's answer to one request."""

    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    state: str = _SCANNING
    failure: str = ""
    rows: _Rows | None = None  # set once all is published


class AuthorFolders:
    """Both sides of that exchange."""

    def __init__(self, engine: Engine, shares: Shares) -> None:
        self._engine = engine
        self._query = engine.core.query
        self._shares = shares
        self._listings: dict[PeerId, dict[int, _Listing]] = {}  # by reader and request
        # A restarted reader must not get the listing that its earlier run has requested.
        self._requests = count(int(1000 * wall_time()) << 16)
        self._answers: dict[tuple[PeerId, int], trio.MemorySendChannel[FolderListed]] = {}
        engine.on_folder_message = self._receive

    async def _receive(self, effect: FolderMessage) -> None:
        message = effect.message
        if isinstance(message, FolderWanted):
            await self._answer(effect.sender, message)
        elif (channel := self._answers.get((effect.sender, message.request))) is not None:
            with suppress(trio.WouldBlock):  # The request is repeated.
                channel.send_nowait(message)

    def _send(self, peer: PeerId, message: FolderWanted | FolderListed) -> None:
        if peer == self._engine.core.me:
            self._engine.perform([FolderMessage(peer, message)])
        else:
            self._engine.perform(self._engine.core.send_or_dial(peer, message, trio.current_time()))

    # --- the reader -------------------------------------------------------------------------------

    async def wait(self, kind: str, waiting: dict[str, str], ended: bool) -> None:
        """Wait until our catalog has what those folders hold, or have `ended`. Raises `OperationFailed`.

        `waiting` is kept current: it has the reason for each author that is still awaited.
        """
        failures: list[str] = []

        async def follow(peer: PeerId) -> None:
            if failure := await self._follow(peer, kind, waiting, ended):
                failures.append(failure)
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for member in self._query.members():
                has_kind = member.peer == self._engine.core.me or kind in kinds_of(member.facts.abilities)
                certificate = self._query.certificate(member.peer)
                if member.is_live and has_kind and certificate and allows_kind(certificate.may, kind):
                    nursery.start_soon(follow, member.peer)
        if failures:
            raise OperationFailed(failures[0])

    async def _follow(self, peer: PeerId, kind: str, waiting: dict[str, str], ended: bool) -> str:
        """Wait for one author; return why some of its files will not come, if so."""
        author = self._query.name_of(peer)
        request = next(self._requests)
        self._answers[peer, request], answers = trio.open_memory_channel[FolderListed](2)
        waiting[author] = "it does not answer"
        has_answered = False
        start = 0
        try:
            while self._is_live(peer):
                self._send(peer, FolderWanted(request, kind, start, ended))
                page = None
                with trio.move_on_after(_REPEAT_SECONDS):
                    while page is None or page.state or page.start != start:
                        page = await answers.receive()
                        has_answered = True
                        start = 0 if page.state else start  # The author has begun a new listing.
                        waiting[author] = page.state or "its records are still arriving"
                if page is None or page.state or page.start != start:
                    continue
                if page.failure:
                    return f"{author} cannot send {page.failure}"
                if not await self._knows(peer, ArtifactKey(kind, author, ""), page.rows):
                    break
                start += len(page.rows)
                if len(page.rows) < MAX_FOLDER_ROWS:
                    has_answered = False
                    break
        finally:
            del self._answers[peer, request]
        del waiting[author]
        return f"{author} has gone before it had sent all its {kind}" if has_answered and not ended else ""

    def _is_live(self, peer: PeerId) -> bool:
        member = self._query.member(peer)
        return member is not None and member.is_live

    async def _knows(self, peer: PeerId, template: ArtifactKey, rows: _Rows) -> bool:
        """Wait until the catalog has these versions, or later ones; return False if their author goes."""
        for name, sequence in rows:
            key = template._replace(name=name.decode(errors="replace"))
            while (record := self._query.record(key)) is None or record.sequence < sequence:
                if not self._is_live(peer):
                    return False
                await trio.sleep(_CATALOG_POLL)
        return True

    # --- the author -------------------------------------------------------------------------------

    async def _answer(self, reader: PeerId, wanted: FolderWanted) -> None:
        """Send a page or the state of a listing. The first request for it also makes and keeps it."""
        listings = self._listings.setdefault(reader, {})
        listing = listings.get(wanted.request)
        if listing is not None:
            self._send_page(reader, wanted, listing)
            return
        if wanted.start:  # We have restarted, or dropped the listing, and a new one may have another order.
            self._send(reader, FolderListed(wanted.request, 0, _SCANNING, "", ()))
        if len(listings) >= _MAX_LISTINGS:
            listings.pop(next(iter(listings))).scope.cancel()
        listing = listings[wanted.request] = _Listing()
        listing.scope.deadline = trio.current_time() + _FORGET_SECONDS
        try:
            with listing.scope:
                await self._make(reader, wanted, listing)
                self._send_page(reader, replace(wanted, start=0), listing)
                await trio.sleep_forever()
        finally:
            listings.pop(wanted.request, None)
            if not self._listings.get(reader):
                self._listings.pop(reader, None)

    async def _make(self, reader: PeerId, wanted: FolderWanted, listing: _Listing) -> None:
        kind = wanted.kind
        certificate = self._query.certificate(reader)
        is_ours = reader == self._engine.core.me
        if not is_ours and (certificate is None or not allows_kind(certificate.reads, kind)):
            listing.rows = ()
            return

        def report(state: str) -> None:
            listing.state = state

        await self._shares.started.wait()
        for folder in self._shares.observed():
            if folder.share.kind != kind or listing.failure:
                continue
            if wanted.ended:
                report("its mirror has yet to end what was deleted")
                await folder.deletions_judged()
            else:
                listing.failure = await folder.all_published(report)
        for outbox in self._shares.outboxes:
            if outbox.share.kind == kind and not (wanted.ended or listing.failure):
                listing.failure = await outbox.all_published(report)
        ours = self._query.authored(self._engine.core.name).values()
        chosen = (record for record in ours if bool(self._query.unlisted(record)) == wanted.ended)
        listing.rows = tuple(
            (record.name.encode(), record.sequence) for record in chosen if record.kind == kind
        )

    def _send_page(self, reader: PeerId, wanted: FolderWanted, listing: _Listing) -> None:
        listing.scope.deadline = trio.current_time() + _FORGET_SECONDS
        state = listing.state if listing.rows is None else ""
        rows = (listing.rows or ())[wanted.start : wanted.start + MAX_FOLDER_ROWS]
        self._send(
            reader, FolderListed(wanted.request, wanted.start, _short(state), _short(listing.failure), rows)
        )


def _short(text: str) -> str:
    return text.encode(errors="replace")[:MAX_FOLDER_TEXT].decode(errors="ignore")
