"""The one way out of a peer: publish what is finished, hand it to another node, and name what stays behind.

A signal to a standalone peer and the end of an embedded one both come here before they close the peer.
"""

import logging
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

import trio

from ringgossip._base.log import log
from ringgossip._base.text import count_text, names_text
from ringgossip.content.record import Record
from ringgossip.errors import PeerGone
from ringgossip.identity.member import MemberState
from ringgossip.node.housekeeping import changed_last_copies
from ringgossip.node.monitoring.status import Monitor
from ringgossip.node.verbs.syncing import SyncVerbs
from ringgossip.results import DrainResult
from ringgossip.runtime.engine import Engine

_LAST_SCAN: Final = 0.5  # seconds for a peer that does not wait to find out what stays behind
_QUIET: Final = 2.0  # seconds of waiting until the log says why

Log = Callable[[str, str], None]  # takes the text and the name of a level


def _log(text: str, level: str) -> None:
    log.log(getattr(logging, level.upper()), "%s", text)


class Stopping:
    """Prepares a peer for its end."""

    def __init__(self, engine: Engine, syncing: SyncVerbs, monitor: Monitor) -> None:
        self._engine = engine
        self._syncing = syncing
        self._monitor = monitor
        self._expand = monitor.item_paths.expand
        self._at_start = self._unsent_versions()

    async def hand_over(self, emit: Log = _log) -> list[str]:
        """Wait up to `drain_seconds` until a node that stays has each last copy, or drain if so configured.

        Returns the artifacts and files that stay behind. Logs them also if the wait is cancelled or the peer
        is closed.
        """
        config, query, result = self._engine.config, self._engine.core.query, None
        may_send = any(query.has_receiver(kind) or query.expects_receiver(kind) for kind in query.kinds)
        is_full = config.drains_on_stop
        seconds = config.drain_seconds if may_send or is_full else _LAST_SCAN
        try:
            if config.drain_seconds:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._announce, seconds, emit)
                    with suppress(PeerGone):
                        result = await self._syncing.run_drain(seconds, is_stop=True, is_brief=not is_full)
                    nursery.cancel_scope.cancel()
            else:  # Even a short drain would send beyond `budget:`.
                await self._syncing.flush(_LAST_SCAN)
            await self._syncing.note_stop()
        finally:
            left_behind = self._report(result, emit)
        return left_behind

    async def _announce(self, seconds: float, emit: Log) -> None:
        await trio.sleep(_QUIET)
        what = self._names_text(self._monitor.unsent.names()) or "its copies"
        emit(
            f"waiting up to {seconds:g} s for another node to confirm {what}; a second signal skips this",
            "info",
        )

    def _names_text(self, names: Iterable[str]) -> str:
        return names_text(self._expand(sorted(names)))

    def _unsent_versions(self) -> set[Record]:
        query = self._engine.core.query
        return set(filter(None, map(query.visible, query.unsent_since())))

    def _of_earlier_runs(self) -> set[str]:
        """Return the artifacts that may count as unsent only because confirmations are not persisted."""
        return {record.key.text for record in self._at_start & self._unsent_versions()}

    def _report(self, result: DrainResult | None, emit: Log) -> list[str]:
        """Log what stays behind, and return its names."""
        config, below = self._engine.config, result.below if result else ()
        left = set(self._monitor.unsent.names())
        unpublished = result.unpublished if result else ()
        left.difference_update(unpublished)  # The drain has logged these.
        unknown = self._of_earlier_runs() if result is None else set()
        if unknown:
            left -= unknown
            what = count_text(len(unknown), "artifact")
            emit(f"leaving before other nodes have said whether they hold {what} of earlier runs", "warning")
        bare = {short["artifact"] for short in below if not short["copies"]}
        name = self._engine.core.name
        if for_others := {artifact for artifact in bare if artifact.split("/")[1] != name}:
            bare -= for_others
            what = self._names_text(for_others)
            emit(
                f"leaving, and no node that stays has confirmed a copy of {what}: keep {config.data}",
                "warning",
            )
        changed = [] if self._engine.closed else changed_last_copies(self._engine, is_leaving=True)
        if changed:
            emit(
                f"leaving with the changed last copy of {self._names_text(changed)}: copy it yourself",
                "warning",
            )
        if in_doubt := self._syncing.games_in_doubt():
            emit(
                f"{names_text(in_doubt)} may have games that were not published: if it still exists, keep it",
                "warning",
            )
        has_failures = any(
            member.state in (MemberState.SUSPECT, MemberState.DEAD)
            for member in self._monitor.recent_members()
        )
        if config.drains_on_stop or has_failures:
            left |= bare
        if left:
            keep = f"{config.data} and the original files"
            what = f"the last state of {self._names_text(left)}"
            emit(f"leaving, and no other node holds {what}: keep {keep}", "warning")
        if sent := sorted(bare - left):  # This is normal when a whole cluster stops.
            why = "they are busy, gone or leaving too"
            emit(
                f"leaving before the nodes that received {self._names_text(sent)} have confirmed them: {why}",
                "info",
            )
        if few := [
            f"{name} ({short['copies']} of {short['wanted']})"
            for short in below
            if short["copies"]
            for name in self._expand([short["artifact"]])
        ]:
            lacks_possible_copies = bool(self._engine.core.query.shortage_ages(trio.current_time()))
            level = "warning" if lacks_possible_copies else "info"
            emit(f"leaving with too few copies elsewhere of {names_text(few)}", level)
        return sorted(self._expand({*left, *bare, *unpublished, *unknown, *for_others, *changed}))
