"""The driver of a real peer: feeds inputs to the core, performs its effects in order, and runs its timer.

Everything here runs in the trio thread. Performing an effect never blocks and never
calls the core; slow work returns its result through the mailbox. An exception from
the core stops the peer; any other fails only the affected task (`runtime/faults.py`).
"""

import resource
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import trio

from ringgossip._base.clock import wall_time
from ringgossip.bucket.driver import BucketDriver
from ringgossip.bucket.upload import Ledger
from ringgossip.config import PeerConfig
from ringgossip.content.record import ArtifactKey, Record, VersionAttributes
from ringgossip.errors import PeerGone
from ringgossip.events import StorageTrouble
from ringgossip.identity import Address
from ringgossip.identity.certificate import NodeCertificate
from ringgossip.identity.credentials import Credentials
from ringgossip.kind_names import all_kinds
from ringgossip.kinds import normalise_kind
from ringgossip.net.buffers import BufferPool
from ringgossip.net.datagrams import Datagrams, boot_nonce
from ringgossip.net.inbox import Inbox
from ringgossip.net.links import Links
from ringgossip.net.path import BlackHoles
from ringgossip.net.ports import Ports
from ringgossip.net.routes import Ranking
from ringgossip.net.sockets import Resolver
from ringgossip.net.thread_pools import PAUSE, Call, Mailbox, ThreadPools
from ringgossip.net.tls import HttpsPort
from ringgossip.protocol.core import (
    DATAGRAM,
    Answered,
    ChangeKeys,
    CheckCopy,
    CloseLink,
    CompareGames,
    Dial,
    DialBack,
    DrainAnswered,
    Effect,
    Emit,
    FolderMessage,
    Published,
    PublishRefused,
    Send,
    SendChunk,
    Stop,
    SyncAnswered,
    UseBucket,
)
from ringgossip.protocol.membership.node_metadata import MemberMetadata
from ringgossip.protocol.membership.seeds import CONFIGURED, RESOLVED
from ringgossip.protocol.peer import Capabilities, PeerCore
from ringgossip.protocol.requests.answers import Request
from ringgossip.protocol.settings import ProtocolSettings, rules_of, settings_of
from ringgossip.queues import QueueCatalog
from ringgossip.runtime.copy_checks import CopyChecks
from ringgossip.runtime.disk_effects import DiskEffects
from ringgossip.runtime.event_listeners import EventBus
from ringgossip.runtime.faults import Faults
from ringgossip.runtime.gossip_keys import change_keys, keep_keys, restore_keys
from ringgossip.runtime.own_address import OwnAddresses
from ringgossip.runtime.pending import PendingRequests
from ringgossip.runtime.randomness import BufferedRandom
from ringgossip.runtime.routing import routes_of
from ringgossip.runtime.seed_names import watch_seed_names
from ringgossip.runtime.settings import apply_reload, check_room_in_metadata, metadata_of
from ringgossip.runtime.shared_disk import SharedDisk
from ringgossip.runtime.signer import CredentialsSigner
from ringgossip.runtime.store import Store
from ringgossip.runtime.wall_clock import watch_calendar
from ringgossip.wire.seal import Opener, Sealer

# Buffer space for chunks about to be sent. Requested chunks have a separate, configurable budget.
_SENDING_BYTES = 32 * 2**20
_MIN_FILE_LIMIT = 1024
_MIN_TIMER_SHIFT = 0.2  # The wakeup timer is postponed only by more than this many seconds.


class Engine:
    """Runs a `PeerCore` on real sockets, threads and disks. Create it inside trio, then call `run`."""

    def __init__(
        self,
        config: PeerConfig,
        credentials: Credentials,
        store: Store,
        ports: Ports,
        mailbox: Mailbox,
        pools: ThreadPools,
        boot: int,
        embedded: bool,
        web: HttpsPort | None,
        *,
        capabilities: Capabilities,
        open_ledger: Callable[[Path], Ledger],
    ) -> None:
        """`open_ledger` is for `BucketDriver`. The caller sets the `on_...` callbacks before `run`."""
        self.config = config
        self.named_kinds = config.named_kinds  # A reload changes `config`, but not these.
        self.web = web
        self.is_embedded = embedded
        self.store = store
        self.pools = pools
        self.ports = ports
        self.stop_reason: str | None = None
        self.started_at = trio.current_time()
        self.pending = PendingRequests()
        # The mtimes of the files that `offload` has deleted, by artifact and inode.
        self.offloaded_files: dict[tuple[ArtifactKey, int], int] = {}
        self._counters: dict[str, int] = {}
        self.faults = Faults()
        self._mailbox = mailbox
        mailbox.contain = self.contain
        self.events = EventBus()
        self.closed = False  # set when the peer starts to leave, or has stopped on an error
        # The timer. Its deadline is moved when the next wakeup becomes earlier, or much later.
        self._alarm = trio.CancelScope()
        self._batching = False
        self._next: deque[Call] = deque()
        self._performing = False
        self._stopped = trio.Event()
        self._credentials = credentials
        # A token node lacks the shared gossip key, so it uses no datagrams: all its messages go over links.
        self._joined = credentials.certificate.grant is not None
        self._advertised: dict[object, tuple[str, ...]] = {}  # by the caller of `advertise`
        self._own_addresses = OwnAddresses(ports.address, self._seeds, self._addresses_changed)
        nonce = boot_nonce()
        self._signer = signer = CredentialsSigner(credentials)
        kept = restore_keys(credentials.gossip_keys, store.data, signer)
        self.core = PeerCore(
            cluster=config.cluster,
            signer=signer,
            facts=self._facts(),
            seeds=self._seeds(),
            settings=_within_open_files(settings_of(config)),
            boot=boot,
            nonce=nonce,
            restored=replace(store.restored, disk=store.disk_use(), keys=kept, archive=store.archive),
            rng=BufferedRandom(),
            now=trio.current_time(),
            capabilities=capabilities,
        )
        self.queues = QueueCatalog(self.core.query, trio.current_time())
        self.core.listen_to_records(self.queues.on_record_admitted)
        if self.named_kinds:
            check_room_in_metadata(self.core.query.facts(), config, signer)
        store.limit_reserve(lambda: self.config.disk, self.core.query.trash_bytes)
        keys, cluster = credentials.gossip_keys, credentials.cluster
        self.resolver = Resolver(pools.names)
        self._black_holes = BlackHoles()
        self.datagrams = Datagrams(
            ports.udp,
            Sealer(cluster, keys, credentials.peer_id, nonce),
            Opener(cluster, keys),
            self.resolver,
            self,
        )
        self.receiving = BufferPool(config.memory.in_flight_bytes)
        self.arriving = BufferPool.per_core(4)  # for bodies on bulk connections, until they are written
        self.sending = BufferPool(_SENDING_BYTES)
        # Takes a replica, another data folder's file that is about to replace it, and the call that goes on.
        self.before_new_file: Callable[[Record, Record, Callable[[], None]], None] = lambda _, __, resume: (
            resume()
        )
        self._disk = DiskEffects(self, store, pools, cluster, SharedDisk(config.shared_folder, store.data))
        self.copies = CopyChecks(self, store, pools)
        self.bucket = BucketDriver(
            config,
            self,
            store,
            store.data,
            mailbox,
            signer=signer,
            authority=credentials.authority.public_key_bytes,
            open_ledger=open_ledger,
            note_bug=self.faults.note,
        )
        self.on_compare_games: Callable[[CompareGames], Awaitable[None]] = _ignore
        self.on_folder_message: Callable[[FolderMessage], Awaitable[None]] = _ignore
        self._links: Links | None = None
        self._perform = self._table()

    @property
    def links(self) -> Links:
        """The links to other peers. Available only while the engine runs."""
        assert self._links is not None
        return self._links

    @property
    def counters(self) -> dict[str, int]:
        """The counters of the driver and of the core, merged."""
        return {**self._counters, **self.core.counters}

    @property
    def chunk_bytes_moved(self) -> int:
        """The bytes of all chunks that were received or sent. It grows while this peer is busy."""
        counters = self.counters
        return counters.get("chunk_bytes_received", 0) + counters.get("chunk_bytes_sent", 0)

    @property
    def certificate(self) -> NodeCertificate:
        """This node's certificate."""
        return self._credentials.certificate

    @property
    def gossip_key(self) -> str:
        """The id of the gossip key that we encrypt with. It reveals nothing about the key."""
        return self._credentials.gossip_keys.used.hex()

    def require_open(self) -> None:
        """Raise `PeerGone` if the peer was closed."""
        if self.closed:
            raise PeerGone("this peer was closed")

    # --- running ------------------------------------------------------------------------------

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run until cancelled or stopped, by `stop` or by a `Stop` effect of the core."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            inbox = Inbox(self, self.store, self.pools.writers, self.receiving, self.arriving)
            routes = routes_of(
                self.config,
                self.core.query,
                lambda: self.links,
                self.resolver,
                self._black_holes,
                nursery,
                self._own_addresses.named_by_proxy,
            )
            self._links = Links(
                self._credentials,
                self,
                self.resolver,
                inbox,
                self.store,
                self.pools.readers,
                self.sending,
                nursery,
                Ranking(routes),
                self.config.streams,
                self._black_holes,
                self._own_addresses.linked,
            )
            nursery.start_soon(self._mailbox.run, self._batch)
            archived = map(
                self.core.query.record, filter(self.core.query.is_unlisted, self.store.stray_keys())
            )
            for record in dict.fromkeys((*self.core.query.records(), *filter(None, archived))):
                self._disk.adopt(record)
            self.perform(self.core.start(trio.current_time()))
            nursery.start_soon(self._links.listen, self.ports.tcp)
            if self.web is not None:
                nursery.start_soon(self._links.listen, self.web.sock, self.web)
            nursery.start_soon(self._links.watch)
            nursery.start_soon(self._links.shorten)
            if not self._joined:
                nursery.start_soon(self.datagrams.run)
            nursery.start_soon(self._wake)
            nursery.start_soon(self._resolve_seeds)
            nursery.start_soon(self._own_addresses.watch)
            nursery.start_soon(watch_calendar, self.core, self.perform)
            task_status.started()
            try:
                await self._stopped.wait()
            finally:
                self.bucket.close()
                self.copies.stop.set()
                self._stopped.set()
                self.pending.close()
            nursery.cancel_scope.cancel()

    async def _wake(self) -> None:
        while True:
            self._alarm = trio.CancelScope(deadline=self.core.next_wakeup())
            with self._alarm:
                await trio.sleep_forever()
            now = trio.current_time()
            if now >= self.core.next_wakeup():
                self.perform(self.core.wake(now))

    def _batch(self, deliver: Call) -> None:
        with self.together():
            deliver()
        self._mailbox.pause = max(PAUSE, self.core.query.timer_lag.pause)

    @contextmanager
    def together(self) -> Iterator[None]:
        """Batch the effects performed in this block: flush the links and reset the timer once, at the end."""
        self._batching = True
        try:
            yield
        finally:
            self._batching = False
            self._settle()

    def _set_alarm(self) -> None:
        due, asleep_until = self.core.next_wakeup(), self._alarm.deadline
        # Also move the timer when the core's deadline gets later, as it does after each answered probe.
        # Otherwise needless wakeups would take a quarter of an idle peer's CPU time. Ignore small delays,
        # which are frequent under load.
        if due < asleep_until or due > asleep_until + _MIN_TIMER_SHIFT:
            self._alarm.deadline = due

    def kind_of(self, word: str) -> str:
        """Return the kind of this peer that a user's word means. Raises `UsageError`."""
        return normalise_kind(word, all_kinds(self.named_kinds))

    def is_gossip_key(self, line: str) -> bool:
        """Return whether a line of text is one of our gossip keys. Thread-safe."""
        return self._credentials.gossip_keys.has_line(line)

    def reload(self, config: PeerConfig) -> tuple[tuple[str, ...], tuple[str, ...]]:
        """Apply a new configuration; return the keys applied, and the changed keys that need a restart."""
        self.config, changed, waiting = apply_reload(self.config, config, self.named_kinds)
        core, now = self.core, trio.current_time()
        self._renew_metadata(now)
        self.perform(core.change_rules(rules_of(self.config), now))
        self.perform(core.set_seeds(CONFIGURED, self._seeds(), now))
        return changed, waiting

    def advertise(self, *abilities: str, by: object = None) -> None:
        """Advertise these temporary abilities, in place of those of the last call with this `by`."""
        if self._advertised.get(by, ()) != abilities and not self.closed:
            self._advertised[by] = abilities
            self._renew_metadata(trio.current_time())

    def _addresses_changed(self) -> None:
        if not self.closed:  # New metadata would undo our leaving.
            self._renew_metadata(trio.current_time())

    def _renew_metadata(self, now: float) -> None:
        me = self.core.query.member(self.core.me)
        training = me is not None and me.facts.training
        facts = self._facts()
        facts = replace(facts, training=training, abilities=facts.abilities.union(*self._advertised.values()))
        self.perform(self.core.change_metadata(facts, now))

    def _seeds(self) -> tuple[Address, ...]:
        return tuple(seed for seed in self.config.seeds if seed != self.ports.address)

    async def _resolve_seeds(self) -> None:
        core = self.core
        await watch_seed_names(
            self._seeds,
            lambda: len(core.query.alive()) <= 1,
            self.pools.names,
            lambda found: self.perform(core.set_seeds(RESOLVED, found, trio.current_time())),
        )

    def _facts(self) -> MemberMetadata:
        https = None if self.web is None else self.web.address.port
        return metadata_of(
            self.config, self._own_addresses.current, self.is_embedded, self._joined, https, self.named_kinds
        )

    # --- hosting the core -------------------------------------------------------------------------

    def perform(self, effects: Sequence[Effect]) -> None:
        """Perform effects in order, then flush the links and update the timer."""
        inside, self._performing = self._performing, True
        try:
            for effect in effects:
                try:
                    self._perform[type(effect)](effect)
                except Exception as error:
                    self.contain(type(effect).__name__, error)
            while self._next and not inside:
                self._next.popleft()()
        finally:
            self._performing = inside
        if not (inside or self._batching):
            self._settle()

    def expire(self, records: Iterable[Record]) -> None:
        """End these names with plain tombstones. Without a series, holders do not keep the last one."""
        with self.together():
            for record in records:
                self.perform(self.core.expire(record, VersionAttributes(expired=True), trio.current_time()))

    async def request(self, request: Request) -> Any:
        """Return the core's answer to a request, or raise its error."""
        with self.pending.expect() as reply:
            try:
                self.perform(self.core.request(reply.ticket, request, trio.current_time()))
                return await reply.wait()
            finally:
                self.core.cancel(reply.ticket)

    def _start(self, work: Callable[[Any], Awaitable[None]], effect: Effect) -> None:
        """Perform an effect in a task of its own."""

        async def contained() -> None:
            try:
                await work(effect)
            except Exception as error:
                self.contain(type(effect).__name__, error)

        self._nursery.start_soon(contained)

    def next(self, call: Call) -> None:
        """Schedule `call`, an input to the core, to run after the effects of the current input."""
        self._next.append(call)

    def _settle(self) -> None:
        if self._links is not None:
            self._links.flush()
        self._set_alarm()

    def count(self, name: str, amount: int = 1) -> None:
        """Add to a counter."""
        self._counters[name] = self._counters.get(name, 0) + amount

    def contain(self, what: str, error: Exception) -> None:
        """Log an exception that aborted `what`; re-raise it if it came from the core."""
        self.faults.contain(what, error)

    def copy_lost(self, record: Record, reason: str) -> None:
        """Report a damaged or modified copy to the core. Thread-safe."""
        deleted = self.store.is_given_up(record)
        self._mailbox.post(
            lambda: self.perform(self.core.copy_lost(record, reason, trio.current_time(), deleted))
        )

    def report_storage_error(self, reason: str) -> None:
        """Emit a `StorageTrouble` event. Thread-safe."""
        self._mailbox.post(lambda: self.perform([Emit(StorageTrouble(reason))]))

    def _table(self) -> dict[type, Callable[[Any], None]]:
        answer = self.pending.answer
        return {
            **self._disk.handlers,
            Send: self._send,
            SendChunk: lambda effect: self.links.send_chunk(effect),
            Dial: lambda effect: self.links.dial(effect),
            DialBack: lambda effect: self.links.dial_back(effect),
            CloseLink: lambda effect: self.links.close(effect.link, effect.reason),
            CheckCopy: lambda effect: self._start(self.copies.check, effect),
            CompareGames: lambda effect: self._start(self.on_compare_games, effect),
            Answered: lambda effect: answer(effect.ticket, effect.result),
            UseBucket: self.bucket.perform,
            Published: lambda effect: answer(effect.ticket, effect),
            PublishRefused: lambda effect: answer(effect.ticket, effect),
            SyncAnswered: self._synced,
            DrainAnswered: lambda effect: answer(effect.ticket, effect.report),
            FolderMessage: lambda effect: self._start(self.on_folder_message, effect),
            ChangeKeys: self._change_keys,
            Emit: lambda effect: self.events.emit(effect.event),
            Stop: lambda effect: self.stop(effect.reason),
        }

    def _send(self, effect: Send) -> None:
        if effect.lane is DATAGRAM:
            assert isinstance(effect.to, Address)
            if not self._joined:
                self.datagrams.send(effect.message, effect.to)
        else:
            assert not isinstance(effect.to, Address)
            self.links.send(effect.message, effect.to)

    def _change_keys(self, effect: ChangeKeys) -> None:
        """Update the key ring, which datagrams and links see at once, and persist it for the next start."""
        ring, order = self._credentials.gossip_keys, self._signer.read_key_order(effect.order)
        change_keys(ring, order, effect.step)
        text = ring.text()
        self.pools.index.submit(
            lambda: keep_keys(text, order, self.store.data),
            lambda _: None,
            lambda error: self.report_storage_error(f"the new gossip key cannot be saved: {error}"),
        )

    def _synced(self, effect: SyncAnswered) -> None:
        """Report a sync's result after its pending requests have been written to disk.

        The index thread runs jobs in order, so an empty job finishes after those writes.
        """

        def report(_: object) -> None:
            self.pending.answer(effect.ticket, effect.report)

        self.pools.index.submit(lambda: None, report, report)

    def stop(self, reason: str | None) -> None:
        """Make `run` return. `reason` is the error that stops the peer, or None for a normal stop."""
        self.stop_reason = self.stop_reason or reason
        self._stopped.set()


async def _ignore(_request: object) -> None:
    """Drop a request that comes before the shared folders are set up. Its sender repeats it."""


def _within_open_files(settings: ProtocolSettings) -> ProtocolSettings:
    """Download fewer tiny files at once if the open file limit is low: each download needs a descriptor."""
    allowed, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if not 0 <= allowed < _MIN_FILE_LIMIT:
        return settings
    return replace(settings, download=replace(settings.download, tiny_per_place=1))


def boot_of(store: Store) -> int:
    """Return a new boot number, higher than that of any earlier start of this peer. Blocks on the disk."""
    return store.next_boot(int(wall_time()))
