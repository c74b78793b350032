"""Find the paths of a batch's items, for the reports on which a user must act."""

from collections.abc import Iterable

from ringgossip._base.batch_text import is_batch_key, reword_batches
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.node.deliveries import Deliveries
from ringgossip.node.shares import Shares
from ringgossip.runtime.engine import Engine


class ItemPaths:
    """Queries this node's outboxes and inboxes. It does no I/O."""

    def __init__(self, engine: Engine, shares: Shares, deliveries: Deliveries) -> None:
        self._query = engine.core.query
        self._shares = shares
        self._deliveries = deliveries

    def untaken(self, artifact: str) -> list[str]:
        """Return the paths of a batch's untaken items; none for an unknown batch or another artifact."""
        batch = self._batch(artifact)
        if batch is None:
            return []
        paths = []
        for outbox in self._shares.outboxes:
            if outbox.share.kind == batch.kind:
                paths += outbox.untaken(batch)
        if not paths and batch.kind in self._deliveries.inboxes:
            paths = self._deliveries.inboxes[batch.kind].untaken(batch)
        return paths

    def _batch(self, artifact: str) -> Record | None:
        if not is_batch_key(artifact):
            return None
        text, _, sequence = artifact.partition("@")
        key = ArtifactKey(*text.split("/", 2))
        if not sequence:
            return self._query.record(key)
        # The slot may have a newer batch, with other items.
        versions = filter(None, (self._query.record(key), *self._query.claimed_versions(key)))
        return next((record for record in versions if record.sequence == int(sequence)), None)

    def expand(self, names: Iterable[str]) -> list[str]:
        """Replace each batch in a list of artifacts and files by its items' paths, or else by a description.

        No name is repeated, although several batches may have lines of one file.
        """
        expanded = []
        for name in names:
            if is_batch_key(name):
                expanded += self.untaken(name) or [reword_batches(name)]
            else:
                expanded.append(name)
        return list(dict.fromkeys(expanded))

    def reword(self, sentence: str) -> str:
        """Return a sentence with each batch described, and its first items named."""
        return reword_batches(sentence, self.untaken)
