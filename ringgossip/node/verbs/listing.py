"""The verbs that list artifacts and transfers. Results are copies of the peer's state."""

from collections.abc import Iterable
from typing import Any

import trio

from ringgossip._base.batch_text import reword_batches
from ringgossip._base.tree_names import is_tree_index, is_tree_part
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.games.collecting.reading import Collected, pick
from ringgossip.games.collector import Collector
from ringgossip.node.results import found_to_json, route_text
from ringgossip.node.verbs.lookup import artifact_key, find_record, local_artifact
from ringgossip.protocol.status.explaining import Explanation
from ringgossip.protocol.status.views import SearchQuery
from ringgossip.results import Artifact
from ringgossip.runtime.engine import Engine

_MAX_ROUTES = 3  # Most routes to other nodes that `explain` describes.


class ListingVerbs:
    """Answers from memory what the cluster has, and why a node has or lacks it."""

    def __init__(self, engine: Engine, collector: Collector) -> None:
        self._engine = engine
        self._collector = collector

    def artifacts(
        self, kind: str | None = None, *, unlisted: bool = False, **filters: object
    ) -> list[Artifact]:
        """Return the listed artifacts. `filters` match `origin`, `name`, `complete` or metadata fields."""
        kind = None if kind is None else self._engine.kind_of(kind)
        query = self._engine.core.query
        origin, name = filters.get("origin"), filters.get("name")
        if unlisted and kind and isinstance(origin, str) and isinstance(name, str):
            # This is how a client's `artifact` arrives. Look it up, since a catalog may be large.
            records: Iterable[Record] = filter(
                None, [find_record(self._engine.core, ArtifactKey(kind, origin, name))]
            )
        else:
            only = origin if isinstance(origin, str) else None
            records = query.with_archived(kind, only) if unlisted else query.listed(kind)
            # A tree shows as its index.
            records = (
                record for record in records if is_tree_index(record.name) or not is_tree_part(record.name)
            )
        found = (local_artifact(self._engine, record) for record in records)
        return [artifact for artifact in found if artifact.matches(filters)]

    def artifact(self, kind: str, origin: str, name: str) -> Artifact | None:
        """Return the newest version of one artifact, or None if it is unknown."""
        record = find_record(self._engine.core, ArtifactKey(self._engine.kind_of(kind), origin, name))
        return None if record is None else local_artifact(self._engine, record)

    def pending(self, kind: str) -> list[Artifact]:
        """Return the listed artifacts that this node lacks and wants, now or once its disk has room."""
        query = self._engine.core.query
        wanted = filter(query.wants_now_or_later, query.listed(self._engine.kind_of(kind)))
        found = (local_artifact(self._engine, record) for record in wanted)
        return [artifact for artifact in found if not artifact.complete]

    def signed_by(self, name: str, *, generation: int | None = None) -> list[Artifact]:
        """Return the listed artifacts that revoking a node or token would unlist."""
        records = self._engine.core.query.signed_by(name, generation)
        return [local_artifact(self._engine, record) for record in records]

    def collected(
        self,
        board_type: str | None = None,
        num_players: int | None = None,
        *,
        table: str = "games",
        by: Iterable[Any] = (),
    ) -> Collected:
        """Return the merged database of all games for this board type and number of players."""
        return pick(self._collector.shape(), board_type, num_players, table, by)

    async def search(
        self,
        kind: str = "",
        text: str = "",
        node: str = "",
        lacking: bool = False,
        after: str = "",
        files: bool = False,
        only: bool = False,
    ) -> dict[str, Any]:
        """Return one page of listed artifacts, filtered by `kind` and by `text` in the name.

        With `node`, return what that node holds, with `lacking` what it does not hold, and with `only` what
        no other living node holds. `after` is the last artifact of the previous page. `files` leaves out the
        bundles of sidecars.
        """
        steps = self._engine.core.query.find(SearchQuery(kind, text, node, lacking, after, files, only))
        while True:
            try:
                next(steps)
            except StopIteration as done:
                return found_to_json(self._engine.core, done.value)
            await trio.lowlevel.checkpoint()

    def explain(self, artifact: str, node: str) -> Explanation:
        """Explain why a node has, lacks or will get an artifact (`kind/origin/name`)."""
        core, links = self._engine.core, self._engine.links
        key = artifact_key(self._engine.core, artifact)
        answer = core.query.explain(key, node, trio.current_time())
        # Describe the routes to the holders if `node` is this node, and otherwise the route to `node`.
        others = answer.holders if node == core.name else (node,)
        peers = [peer for name in others if (peer := core.query.peer_named(name)) is not None]
        routes = [text for peer in peers if (text := route_text(links.current(peer)))]
        sentence = " ".join([answer.sentence, *routes[:_MAX_ROUTES]])
        return Explanation.read(answer | {"sentence": reword_batches(sentence)})
