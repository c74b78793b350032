"""What a shared folder does for files of games: follow them when they are renamed, moved away or deleted."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial

import trio

from ringgossip.config import ShareFolder
from ringgossip.content.record import ArtifactKey
from ringgossip.errors import OperationFailed
from ringgossip.events import ArtifactAnnounced, Event
from ringgossip.folders.publishing.publisher import Outcome, Publication, Publisher
from ringgossip.folders.sharing.attempts import Attempts, Publish
from ringgossip.folders.sharing.interfaces import Follower
from ringgossip.folders.sharing.watcher import SharedFolder
from ringgossip.games.leaving.departures import Departures
from ringgossip.games.leaving.renamed_games import RenamedGames
from ringgossip.games.leaving.unsent_games import UnsentGames
from ringgossip.kinds import KINDS
from ringgossip.problems import Problem
from ringgossip.runtime.engine import Engine


def _is_followed(share: ShareFolder) -> bool:
    return KINDS[share.kind].has_games and not share.as_


class SharedGames:
    """The files of games in all shared folders of one peer."""

    def __init__(self, engine: Engine, publisher: Publisher) -> None:
        self._engine = engine
        self._publisher = publisher
        self.unsent = UnsentGames(engine)
        self._renames: dict[str, RenamedGames] = {}  # by kind: a file may move from one entry to another
        self._departures: list[Departures] = []

    def follower(self, nursery: trio.Nursery, attempts: Attempts) -> Follower:
        """Return what follows the files of an entry, of any kind."""
        share = attempts.share
        if not _is_followed(share):
            return Follower()
        if share.kind not in self._renames:
            renames = self._renames[share.kind] = RenamedGames(share.kind, self._engine, self._publisher)
            nursery.start_soon(self._engine.faults.keep_running, f"renames of {share.kind}", renames.run)
        self._departures.append(Departures(attempts, self._engine, self.unsent, self._renames[share.kind]))
        return self._departures[-1]

    def watch_restores(self, folder: SharedFolder) -> None:
        """Have a folder claim its files anew when their later versions from a lost data folder turn up."""
        if _is_followed(folder.share):
            self._engine.events.subscribe(partial(self._publish_if_restored, folder))

    def _publish_if_restored(self, folder: SharedFolder, event: Event) -> None:
        """Claim an unchanged file anew if we hear of a later version of it, and our programs read games.

        A holder then decides which games only that version has, and those are delivered here.
        """
        core, kind = self._engine.core, folder.share.kind
        if not isinstance(event, ArtifactAnnounced) or not event.artifact.startswith(f"{kind}/{core.name}/"):
            return
        record = core.query.record(ArtifactKey.of_text(event.artifact))
        if record is None or not core.query.is_from_earlier_data_folder(record):
            return
        if any(rule.matches(kind, record.name) for rule in self._engine.config.deliver):
            folder.publish_again(record.name)

    async def publish(
        self, share: ShareFolder, publish: Publish, batch: Sequence[Publication]
    ) -> Sequence[Outcome]:
        """Call `publish`, and note the new versions, one of which may continue a renamed file."""
        if not _is_followed(share):
            return await publish(batch)
        renames = self._renames[share.kind]
        earlier = [renames.current(what.name) for what in batch]
        outcomes = await publish(batch)
        for before, outcome in zip(earlier, outcomes, strict=True):
            if not isinstance(outcome, Exception):
                renames.published(share, before, outcome[0].record)
        return outcomes

    def rename_problems(self) -> Iterator[Problem]:
        """Yield a warning for each rename that could not be verified."""
        for renames in self._renames.values():
            yield from renames.problems()

    async def note_stop(self) -> None:
        """Store which files of games are finished, before the peer stops."""
        for departures in self._departures:
            departures.active.note_stop()
        with suppress(OperationFailed):
            await self._engine.pools.index.call(self.unsent.rows.commit)
