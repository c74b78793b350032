"""Periodic checks of a peer's copies, data folder and certificate.

- Every few seconds, some copies are compared with their recorded size, mtime and inode. Those that differ,
  because another program wrote to them or the data folder was moved, are rehashed at once.
- All copies are slowly rehashed (scrubbing), to find corruption that leaves those three unchanged. Scrubbing
  slows down during transfers, but never stops. A damaged copy is repaired from other peers.
- A published file that the user deleted is reported to the core, which releases our copy once that is safe.
- Spares, delta bases and the trash are deleted within seconds when the disk runs short, or a writer asks.
- Disk usage is reported to the core, which uses it to decide what this peer accepts.
- A data folder that is not writable, or was removed, is reported for as long as the problem lasts.
- Certificate expiry is reported in advance, because no peer accepts an expired certificate.
- Freed memory is returned to the kernel.
"""

import math
import random
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

import trio

from ringgossip._base.disk_use import DiskUse
from ringgossip._base.paths import is_file
from ringgossip._base.polling import next_tick
from ringgossip._base.scheduling import release_free_memory
from ringgossip._base.text import names_text, quoted
from ringgossip.content.batches import is_batch
from ringgossip.content.catalog import Unlisted
from ringgossip.content.record import Record
from ringgossip.errors import OperationFailed, StoreError
from ringgossip.events import CertificateExpires, StorageTrouble
from ringgossip.games.stand_ins import has_stand_in
from ringgossip.identity.certificate import NodeCertificate
from ringgossip.live.updates.changed_replicas import ReplicaFate
from ringgossip.node.monitoring.membership_problems import TOKEN_WARNING
from ringgossip.problems import Problem, problem
from ringgossip.protocol.core import Emit
from ringgossip.runtime.engine import Engine
from ringgossip.storage.holdings.table import is_database

SCRUB_INTERVAL = 2.0
SOURCES_INTERVAL = 4.0
SOURCE_FILES = 2000  # Published source files checked for deletion in each `SOURCES_INTERVAL`.
SWEEP_FILES = 500  # Copies whose size, mtime and inode are checked in each `SCRUB_INTERVAL`; takes a few ms.
# Minimum rate for rehashing copies that may have been modified. A modern disk should handle this rate with
# little impact.
UNSURE_BYTES_PER_SECOND = 128 * 2**20
BUSY_SHARE = 0.1  # fraction of the scrub rate that is used during transfers
FOLDER_INTERVAL = 30.0
CERTIFICATE_INTERVAL = 3600.0
CERTIFICATE_WARNING = 30 * 86400.0
_WARN_INTERVAL = 86400.0
_RELEASE_INTERVAL = 60.0
_STARTUP_DELAY = 0.5  # gives the program that opened this peer time to start listening for events


class Housekeeping:
    """The periodic checks of one peer."""

    def __init__(self, engine: Engine) -> None:
        config = engine.config
        self._scrubbing = config.scrub
        # Check the data folder at least every two sync intervals, because `/health` assumes that an error is
        # over when it has not been reported for three.
        self._folder_interval = min(FOLDER_INTERVAL, 2 * config.interval_seconds)
        self._credentials = config.credentials
        self._certificate = engine.certificate
        self._store = engine.store
        self._workers = engine.pools.chores
        self._engine = engine

    async def run(self) -> None:
        """Run all checks until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch_certificate)
            nursery.start_soon(self._watch_folder)
            nursery.start_soon(self._scrub)
            nursery.start_soon(self._release_memory)

    async def _release_memory(self) -> None:
        while True:
            await next_tick(_RELEASE_INTERVAL)
            release_free_memory()

    # --- copies ---------------------------------------------------------------------------

    async def _scrub(self) -> None:
        moved, idle_until = 0, -math.inf
        while True:
            await next_tick(SCRUB_INTERVAL)
            before, moved = moved, self._engine.chunk_bytes_moved
            try:
                self._engine.count("damaged_copies", await self._workers.call(self._sweep))
                if self._engine.core.query.trash_bytes():  # It must make way before a program fills the disk.
                    await self._measure_disk()
                rate = self._scrubbing.bytes_per_second if trio.current_time() >= idle_until else 0
                is_resting = not rate
                if self._store.unsure()[0]:
                    rate = max(self._scrubbing.bytes_per_second, UNSURE_BYTES_PER_SECOND)
                if not rate:
                    continue
                budget = rate * SCRUB_INTERVAL * (1 if moved == before else BUSY_SHARE)
                scrubbed = await self._workers.call(partial(self._store.scrub_next, int(budget), is_resting))
            except StoreError, OperationFailed:
                continue  # Disk and index errors are reported elsewhere; a lack of threads is temporary.
            self._engine.count("scrubbed_bytes", scrubbed.length)
            self._engine.count("damaged_copies", len(scrubbed.damaged))
            if scrubbed.round_done:
                self._engine.count("scrub_rounds")
                idle_until = trio.current_time() + self._scrubbing.rest_seconds * (0.75 + random.random() / 2)

    def _sweep(self) -> int:
        """Do the cheap checks, and return how many copies are damaged. Blocks."""
        self._store.release_reserve_if_short()
        return len(self._store.sweep_next(SWEEP_FILES))

    def _read_disk(self) -> DiskUse | None:
        use = self._store.disk_use()
        return None if use is None else replace(use, wanted=self._store.take_room_requests())

    async def _measure_disk(self) -> None:
        use = await self._workers.call(self._read_disk)
        self._engine.perform(self._engine.core.disk_changed(use, trio.current_time()))

    async def _watch_folder(self) -> None:
        await trio.sleep(_STARTUP_DELAY)
        while True:
            try:
                reason = await self._workers.call(self._store.why_unwritable)
                await self._measure_disk()
            except OperationFailed as error:  # no worker thread could be started
                reason = str(error)
            if reason is not None:
                self._engine.perform([Emit(StorageTrouble(reason))])
            await trio.sleep(self._folder_interval)

    # --- certificate ------------------------------------------------------------------------

    async def _watch_certificate(self) -> None:
        await trio.sleep(_STARTUP_DELAY)
        warned_at, had_expired = -math.inf, False
        while True:
            # Reread the wall clock each time: the machine may suspend, and clocks get set.
            not_after = self._engine.core.query.extended(self._certificate).not_after
            left, now = not_after - time.time(), trio.current_time()
            has_expired = left <= 0
            found = expiry(self._certificate, left, self._credentials)
            if found and (has_expired != had_expired or now >= warned_at + _WARN_INTERVAL):
                warned_at, had_expired = now, has_expired
                self._engine.perform([Emit(CertificateExpires(not_after, found.message))])
            await trio.sleep(
                CERTIFICATE_INTERVAL if has_expired else min(CERTIFICATE_INTERVAL, left + _STARTUP_DELAY)
            )


async def watch_sources(engine: Engine, is_needed: Callable[[Record], bool]) -> None:
    """Report deleted sources to the core, and clear away damaged replicas that no peer will repair."""
    workers = engine.pools.folders  # The user's disk may hang, and must not block the other checks.
    query = engine.core.query
    while True:
        await next_tick(SOURCES_INTERVAL)
        with suppress(StoreError, OperationFailed):
            for record in await workers.call(partial(engine.store.deleted_sources, SOURCE_FILES)):
                if not is_needed(record):
                    engine.perform(engine.core.source_deleted(record, trio.current_time()))
            for record, ended in _unlisted_reasons_of_damaged(engine).items():
                if ended:
                    keep = ended is not Unlisted.EXPIRED or query.is_pinned(record.key)
                    await workers.call(partial(engine.store.give_up_repair, record, keep))
            if any(rule.keeps_until_taken for rule in engine.config.deliver):
                await _discard_ended_batches(engine)


async def _discard_ended_batches(engine: Engine) -> None:
    """An interrupted download is kept for the next version of its name, which for a batch has other items."""
    query = engine.core.query
    for record in await engine.pools.folders.call(engine.store.unfinished):
        if is_batch(record.name) and (query.record(record.key) != record or query.unlisted(record)):
            discard = partial(engine.store.discard_unfinished, record.root)
            await engine.pools.bookkeeper(record.root).call(discard)


def _unlisted_reasons_of_damaged(engine: Engine) -> dict[Record, Unlisted]:
    """Return how each version that awaits its repair has ended. A replica waits for any listed version."""
    store, query = engine.store, engine.core.query
    reasons = {
        record: query.unlisted(query.record(record.key) or record) for record in store.awaiting_repair()
    }
    return reasons | {record: query.version_state(record) for record in store.changed_predecessors()}


def changed_last_copies(
    engine: Engine, *, is_leaving: bool = False, with_published: bool = False
) -> list[str]:
    """Return the paths of the received databases that were changed, and that no other node can repair.

    A node that `is_leaving` does not count a holder that may just have died, or is leaving too.
    `with_published` includes those that this node has published under its own name.
    """
    query = engine.core.query
    is_elsewhere = query.has_copy_that_outlasts_us if is_leaving else query.is_held_elsewhere
    changed = (*engine.store.awaiting_repair(), *engine.store.changed_predecessors())
    last_copies = (record for record in changed if is_database(record) and not is_elsewhere(record))
    if not with_published:
        last_copies = (record for record in last_copies if not has_stand_in(engine, record))
    paths = filter(None, map(engine.store.changed_file, last_copies))
    replaced = engine.store.changed_replicas.last_copies()
    return sorted(str(path) for path in (*paths, *replaced) if is_file(path))


def written_replicas(engine: Engine) -> list[Problem]:
    """Return a warning if programs write to received databases."""
    if last_copies := changed_last_copies(engine):
        text = f"{names_text(last_copies)}: changed here, and no other node has these games or can get them"
        remedy = (
            "start a node that has the database, or move the file out of the data folder and "
            "`ringgossip publish` it; give a program that writes a collected database (`collect: true`)"
        )
        return [problem("replica_written", text, remedy)]
    names = [key.text for key in engine.store.written_databases()]
    if not names:
        return []
    text = f"a program writes to {names_text(names)}; undoing that takes a pass over the file each time"
    remedy = "open it read-only, or set `collect: true` and let the program use the collected database"
    return [problem("replica_written", text, remedy)]


def deleted_games_of_written_replicas(engine: Engine) -> list[Problem]:
    """Return warnings about the deleted games that only changed replicas have, or had."""
    found = []
    if paths := engine.store.changed_replicas.paths():
        text = f"games that their author deleted may be only in {names_text([str(path) for path in paths])}"
        remedy = "move these changed replicas out of the data folder, or delete them with `gc --force`"
        found.append(problem("deleted_games_set_aside", text, remedy))
    if loss := engine.store.changed_replicas.recent_loss():
        key, verdict = loss
        limit = "the disk has no room for it" if verdict is ReplicaFate.NO_ROOM else "too many such are kept"
        text = (
            f"games that were deleted from {key.text} were not kept here: its copy was changed, and {limit}"
        )
        remedy = "if you need such games, open it read-only, or set `collect: true`"
        found.append(problem("deleted_games_not_kept", text, remedy))
    return found


def expiry(certificate: NodeCertificate, left: float, folder: Path) -> Problem | None:
    """Return the problem of a certificate that expires in `left` seconds; None if that is far off."""
    if left > (CERTIFICATE_WARNING if certificate.grant is None else TOKEN_WARNING):
        return None
    state = f"expires in {_days(left)}" if left > 0 else "has expired: other peers now refuse this one"
    remedy = (
        f"run `ringgossip enroll DIR --node {quoted(certificate.name)} -o {quoted(folder)}` "
        "and restart this peer"
    )
    if certificate.grant is not None:
        remedy = (
            f"on the authority's machine, "
            f"run `ringgossip extend {quoted(certificate.grant.token)} --expires 30d`, "
            "or get a valid token from `ringgossip token`, and start this peer again with it"
        )
    text = f"the certificate of {certificate.name} {state}"
    return problem("certificate_expires" if left > 0 else "certificate_expired", text, remedy)


def _days(seconds: float) -> str:
    if seconds < 86400:
        return "less than a day"
    return f"{seconds / 86400:.0f} days" if seconds >= 1.5 * 86400 else "a day"
