"""The verbs about the other members: their state, their reports, and the authority's orders."""

from contextlib import suppress
from typing import Any

import trio

from ringgossip._base.clock import wall_time
from ringgossip._base.locations import AUTHORITY
from ringgossip._base.log import log
from ringgossip._base.paths import exists
from ringgossip.errors import CredentialsError, UsageError
from ringgossip.identity.authority import AUTHORITY_KEY
from ringgossip.identity.extension import claimed_by
from ringgossip.identity.revocations import read_revocations, write_revocations
from ringgossip.node.monitoring.status import Monitor
from ringgossip.node.results import overview_to_json, reach_to_json
from ringgossip.node.verbs.arguments import require_positive
from ringgossip.protocol.status.reports import REPORT_TIMEOUT
from ringgossip.queues import queues_to_json
from ringgossip.results import Extended, GoneNode, Member, Retired
from ringgossip.runtime.engine import Engine

_ECHO_RETRY = 0.5  # Seconds to wait for the echo of a test datagram before resending it.
_REPORTS_POLL = 0.02
_BRIEF_POLL = 1.0  # seconds; a frozen member must not make a scrape time out


class MembershipVerbs:
    """Lists and queries the members, and submits signed orders to them."""

    def __init__(self, engine: Engine, monitor: Monitor) -> None:
        self._engine = engine
        self._monitor = monitor

    def members(self) -> list[Member]:
        """Return all known members, including this node."""
        breakers: dict[str, dict[str, str]] = {}
        for breaker in self._monitor.breakers():
            breakers.setdefault(breaker.peer, {})[breaker.route] = breaker.state
        query = self._engine.core.query
        # A script that waits for its members must not count those that have yet to answer.
        down = (member for member in query.unseen_members(trio.current_time()) if not member.is_live)
        members = [
            Member(each.peer, each.name, each.state.value, each.boot, each.incarnation, each.facts)
            for each in (*query.members(), *down)
        ]
        long_gone = self._engine.core.query.long_gone_members(trio.current_time())
        for member in members:
            member["breakers"] = breakers.get(member.name, {})
            member["long_gone"] = member.name in long_gone
        return members

    async def cluster(self, timeout: float = REPORT_TIMEOUT) -> dict[str, Any]:
        """Return the status of the whole cluster: a summary, the run, nodes, transfers, and problems."""
        engine = self._engine
        self._monitor.report()
        await self._poll(timeout)
        overview = overview_to_json(engine.core, engine.named_kinds, trio.current_time())
        queues = queues_to_json(engine.queues, trio.current_time())
        return overview | {"queues": queues, "bucket": engine.bucket.to_json()}

    async def training_run(self) -> dict[str, list[dict[str, Any]]]:
        """Return `checkpoints`, `readers` and `queues`. A node with a mirror asks for all readers."""
        has_mirror = any(share.mirror for share in self._engine.config.share)
        if has_mirror:
            await self._poll(_BRIEF_POLL)
        self._monitor.readers.refresh()
        now = trio.current_time()
        run = self._engine.core.query.run(now, of_all=has_mirror)
        return run | {"queues": queues_to_json(self._engine.queues, now)}

    async def _poll(self, timeout: float) -> None:
        """Request the members' reports, and wait for them."""
        engine = self._engine
        if engine.closed:
            return
        engine.perform(engine.core.poll_reports(trio.current_time()))
        with trio.move_on_after(min(timeout, REPORT_TIMEOUT)):
            while engine.core.query.reports_awaited() and not engine.closed:
                await trio.sleep(_REPORTS_POLL)
                if engine.core.query.reports_awaited() and not engine.closed:
                    engine.perform(engine.core.poll_reports(trio.current_time()))

    async def reachability(self, timeout: float = 8.0) -> list[dict[str, Any]]:
        """Ask up to three members to connect back to this node, and return one report per member."""
        self._engine.require_open()
        engine, core = self._engine, self._engine.core
        engine.perform(core.ask_reachability(False, trio.current_time()))
        heard = core.query.dial_backs()
        with trio.move_on_after(require_positive(timeout, "timeout")):
            while not all(each.complete for each in heard):
                await trio.sleep(_ECHO_RETRY)
                self._engine.require_open()
                engine.perform(core.ask_reachability(True, trio.current_time()))
        return [reach_to_json(each, wall_time() - trio.current_time()) for each in heard]

    def gone_nodes(self) -> list[GoneNode]:
        """Return the nodes that are gone and still have listed artifacts, the longest gone first."""
        return self._monitor.gone.nodes()

    def retire(self, order: bytes) -> Retired:
        """Submit the cluster authority's signed order to retire a node. It is gossiped to every peer."""
        self._engine.require_open()
        taken, effects = self._engine.core.order(order, trio.current_time())
        self._engine.perform(effects)
        try:
            self.sync_revocations()  # The user may back up the keys with the next command.
        except (CredentialsError, OSError) as error:
            log.warning("%s", error)  # The order is in force, and `TokenKeeper` tries again.
        return Retired(taken.name, taken.generation)

    def sync_revocations(self) -> None:
        """If the authority is in our data folder, apply the revocations that it has, and add ours to them.

        A backup of the keys has no index. Without these, the restored peer would admit revoked machines
        until it met a member. Raises `CredentialsError` or `OSError`.
        """
        engine, authority = self._engine, self._engine.store.data / AUTHORITY
        if not exists(authority / AUTHORITY_KEY):
            return
        stored = set(read_revocations(authority))
        in_force = {order.der for order in engine.core.query.retirement_orders()}
        for order in sorted(stored - in_force):
            with suppress(UsageError):  # The backup may have been unpacked over another cluster's authority.
                engine.perform(engine.core.order(order, trio.current_time())[1])
        if not in_force <= stored:
            write_revocations(authority, sorted(stored | in_force))

    def extend(self, order: bytes) -> Extended:
        """Submit the cluster authority's signed order to extend a join token."""
        self._engine.require_open()
        core = self._engine.core
        extension, effects = core.extend(order, trio.current_time())
        self._engine.perform(effects)
        not_after = max(extension.not_after, core.query.token_expiry(extension.token))
        return Extended(extension.token, not_after, [])

    def token_state(self, name: str) -> dict[str, Any]:
        """Return whether the token of this name is `revoked`, and `extended_until` in Unix seconds, or 0."""
        query = self._engine.core.query
        ends = dict(map(claimed_by, query.extension_orders()))
        return {"revoked": bool(query.retired_generation(name)), "extended_until": ends.get(name, 0)}

    def new_gossip_key(self, order: bytes) -> list[str]:
        """Submit the cluster authority's signed order to rotate the gossip key."""
        self._engine.require_open()
        self._engine.perform(self._engine.core.new_gossip_key(order, trio.current_time()))
        return []
