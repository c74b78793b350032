"""`wait_for_items`: block until an inbox has enough items for a training step."""

from typing import Final

import trio

from ringgossip._base.text import count_text, names_text
from ringgossip.errors import TimedOut, UsageError
from ringgossip.kind_names import is_named_kind, kind_or_name
from ringgossip.node.deliveries import Deliveries
from ringgossip.results import InboxItem
from ringgossip.runtime.engine import Engine

_RECHECK_SECONDS: Final = 0.5  # Items that are placed during a check wake no waiter.
_CHECK_SECONDS: Final = 5.0  # A check of the folder may take this long, also if it ends after the timeout.


class ItemVerbs:
    """The verbs of one peer that read its inboxes."""

    def __init__(self, engine: Engine, deliveries: Deliveries) -> None:
        self._engine = engine
        self._deliveries = deliveries

    async def wait_for_items(self, kind: str, count: int, *, timeout: float = 60.0) -> list[InboxItem]:
        """Return the `count` oldest items in the inbox of a kind, once it has that many."""
        self._engine.require_open()
        kind = kind_or_name(kind)
        if not is_named_kind(kind):
            raise UsageError(f"{kind} have no items: a queue needs a name of your own, such as rollouts")
        if count < 1:
            raise UsageError(f"cannot wait for {count} items: give a number from 1")
        deadline = trio.current_time() + timeout
        while True:
            items = await self._oldest(kind, count, deadline)
            if len(items) == count:
                return items
            if trio.current_time() >= deadline:
                raise TimedOut(
                    f"at the timeout, the inbox of {kind} has {len(items)} of {count_text(count, 'item')}: "
                    "`ringgossip top` shows what the workers send"
                )
            with trio.move_on_at(min(deadline, trio.current_time() + _RECHECK_SECONDS)):
                await self._deliveries.inboxes[kind].changed()

    async def _oldest(self, kind: str, count: int, deadline: float) -> list[InboxItem]:
        self._engine.require_open()
        self._require_inbox(kind)  # A reload may remove the rule during a wait.
        with trio.move_on_at(max(deadline, trio.current_time() + _CHECK_SECONDS)):
            return await self._deliveries.inboxes[kind].oldest(count)
        raise TimedOut(f"at the timeout, the inbox of {kind} could not be listed: check its disk")

    def _require_inbox(self, kind: str) -> None:
        rules = self._engine.config.deliver
        kinds = {rule.kind for rule in rules if rule.keeps_until_taken and is_named_kind(rule.kind)}
        if kind in kinds:
            return
        if kinds:
            remedy = f"it has one for {names_text(sorted(kinds))}"
        else:
            remedy = "start its peer with --inbox NAME=DIR, under the name that the workers give --outbox"
        raise UsageError(f"this node has no inbox for items of {kind}: {remedy}")
