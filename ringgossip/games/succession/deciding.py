"""Compare an earlier file with its heir, and sign the decision with its remainder."""

import math
from functools import partial
from pathlib import Path
from typing import Final

import trio

from ringgossip._base.log import log
from ringgossip._base.remainder_names import remainder_name, source_name
from ringgossip.content.order import position
from ringgossip.content.record import EPOCH, Record, Scalar, without_epoch
from ringgossip.content.successions import DECISION, decide, digest, file_id
from ringgossip.folders.publishing.publisher import Publication, Publisher
from ringgossip.games.collecting.remainders import (
    Lacks,
    copy_whole,
    write_database_remainder,
    write_lines_remainder,
)
from ringgossip.games.extracting import OpenVersion, read_verified, watched
from ringgossip.games.rules.delivery.heirs import Proof, needed_proof
from ringgossip.games.succession.overlaps import games_in, overlap, reuses_ids
from ringgossip.runtime.engine import Engine
from ringgossip.storage.files.disk import free_bytes, only

_MAX_KEPT_METADATA: Final = 250  # bytes of the source's, which leave room for the decision


def name_of_decision(earlier: Record, text: str = "") -> str:
    """Return the name under which we sign a decision."""
    return remainder_name(source_name(earlier.name), digest(text))


class Decider:
    """Makes one decision at a time."""

    def __init__(self, engine: Engine, publisher: Publisher) -> None:
        self._engine = engine
        self._query = engine.core.query
        self._store = engine.store
        self._publisher = publisher

    async def decide(self, earlier: Record, heir: Record, *, compares: bool) -> bool:
        """Sign a decision; return False if the files have nothing to do with each other.

        Unless it `compares`, the heir is taken to have none of the games.
        Raises `OSError`, `sqlite3.Error`, `UnicodeError` and `RinggossipError`.
        """
        engine, target = self._engine, self._store.temporary_path()
        before = self._query.successions.about(earlier.name, file_id(earlier))
        engine.core.retain(heir, is_retained=True)
        try:
            intact = [record for record in (earlier, heir) if self._query.holds(record)]
            proof = needed_proof(self._query, earlier, heir)
            read = partial(self._compare, earlier, heir if compares else None, target, proof)
            lacks = await read_verified(engine, intact, read)
            if lacks is Lacks.ALL and earlier.key != heir.key:
                return False
            is_still_open = self._query.successions.about(earlier.name, file_id(earlier)) == before
            if is_still_open:
                await self._sign(earlier, heir, lacks, target, attempt=before[1].attempt + 1 if before else 0)
            return True
        finally:
            engine.core.retain(heir, is_retained=False)
            engine.pools.chores.submit(
                partial(target.unlink, missing_ok=True), lambda _: None, lambda _: None
            )

    def _compare(self, earlier: Record, heir: Record | None, target: Path, proof: Proof) -> Lacks:
        """Write the remainder, if one is needed. Blocks."""
        target.unlink(missing_ok=True)
        room = free_bytes(self._store.data) // 2
        changed = self._store.changed_file(earlier)
        with watched(self._store, earlier, changed) as old:
            lacks = Lacks.ALL
            if heir is not None and heir.is_jsonl == earlier.is_jsonl:
                with watched(self._store, heir) as new:
                    lacks = self._write_lacking(old, new, target, room, proof)
                    for file in (old, new):
                        file.require(file.path.stat())  # So SQLite has opened the files that we watch.
            if lacks is Lacks.ALL and (heir is None or heir.key == earlier.key):
                copy_whole(old.opened, b"" if changed else self._store.header_of(earlier), target, room=room)
        return lacks

    def _write_lacking(
        self, old: OpenVersion, new: OpenVersion, target: Path, room: int, proof: Proof
    ) -> Lacks:
        stop = self._engine.copies.stop.is_set
        if old.record.is_jsonl:
            return write_lines_remainder(
                old.opened, new.opened, target, room=room, stop=stop, needs_proof=proof is not Proof.NONE
            )
        samples = [games_in(file.path, is_jsonl=False) for file in (old, new)]
        if not overlap(*samples, is_same_name=True):
            return Lacks.ALL  # That spares reading an unrelated file.
        rows_repeat = not all(sample.are_distinct for sample in samples)
        is_strict = proof is Proof.ALWAYS
        if proof is Proof.WITHOUT_IDS and (rows_repeat or reuses_ids(*samples)):
            rows_repeat = is_strict = True
        return write_database_remainder(
            old.path, new.path, target, room=room, stop=stop, rows_repeat=rows_repeat, needs_proof=is_strict
        )

    async def _sign(self, earlier: Record, heir: Record, lacks: Lacks, file: Path, attempt: int) -> None:
        engine = self._engine
        since = self._query.successions.heir_since(heir)
        shares_games = lacks is not Lacks.ALL
        decision = decide(earlier, heir, heir_since=since, shares_games=shares_games, attempt=attempt)
        name = name_of_decision(earlier, decision.text)
        if lacks is Lacks.NONE:
            await self._publisher.state(earlier.kind, name, {DECISION: decision.text})
            log.info("%s has all games of %s@%d", heir.key.text, earlier.key.text, earlier.sequence)
            return
        metadata: dict[str, Scalar] = {}
        if len(earlier.packed_metadata) <= _MAX_KEPT_METADATA:  # Filters select games by it.
            metadata = without_epoch(earlier.metadata)
        metadata[DECISION] = decision.text
        if earlier.is_jsonl:
            metadata[EPOCH] = decision.remainder
        what = Publication(
            earlier.kind,
            file,
            name,
            metadata,
            lifetime=self._lifetime(earlier, heir),
            position=position(earlier)[0],  # `keep:` must not take it for newer than its heir.
            is_temporary=True,
        )
        published, _ = only(await self._publisher.publish([what], engine.pools.publishers, math.inf))
        log.info("%s has the games that only %s had", published.record.key.text, earlier.key.text)

    def _lifetime(self, earlier: Record, heir: Record) -> int:
        """Return the seconds until a remainder expires, which is just after its source; 0 for never."""
        expires_at = earlier.expires_at
        if heir.attrs.is_rotated and heir.key == earlier.key:  # Its author's present rule applies.
            newest = self._query.record(earlier.key) or heir
            expires_at = newest.attrs._replace(published_at=earlier.attrs.published_at).expires_at
        wall = self._query.wall(trio.current_time())
        return expires_at and max(1, math.ceil(expires_at - wall))
