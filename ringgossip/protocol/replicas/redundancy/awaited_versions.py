"""Tell a version whose only holder is away from one that is lost.

A trainer reboots while version 8 is on its way. `lost_versions.py` lets readers have version 7 within
seconds, so that they can work. But a script that runs `wait && resume` would train on from version 7, and
then overwrite version 8. So version 8 is *awaited* for as long as repair would wait for its holder
(`holdings/absent_holders.py`), and `wait` accepts no older one meanwhile.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

from ringgossip._base.text import quoted, seconds_text
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.identity import PeerId
from ringgossip.identity.certificate import NodeCertificate
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import NEVER
from ringgossip.protocol.replicas.holdings.absent_holders import AbsentHolders
from ringgossip.protocol.replicas.redundancy.lost_versions import GRACE

_MAX_LISTING: Final = 60.0  # seconds for a member that has come up to list its copies


class Awaited(NamedTuple):
    """A newest version that no living node holds, and the holder that may bring it back."""

    record: Record
    holder: str  # its name
    until: float

    def text(self, now: float) -> str:
        """Return why no older version will do, and how to go on with one."""
        return (
            f"version {self.record.sequence} of {self.record.key.text} is only on {self.holder}, which is "
            f"away, and is awaited for another {seconds_text(self.until - now)}; start that node, or give "
            f"the version up with `ringgossip wait {quoted(self.record.kind)} --all --delivered --set-aside`"
        )


class AwaitedVersions:
    """Answers which versions are awaited. It has no timers and no effects."""

    def __init__(self, context: Context, absent_holders: AbsentHolders) -> None:
        self._name = context.name
        self._catalog = context.catalog
        self._clock = context.clock
        self._membership = context.membership
        self._rules = context.rules
        self._replica_map = context.replica_map
        self._fallbacks = context.placement.fallbacks
        self._absent_holders = absent_holders
        self._up_at: dict[PeerId, float] = {}  # the members that have come up lately
        self._given_up: dict[ArtifactKey, Record] = {}

    def of(self, newest: Record, now: float) -> Awaited | None:
        """Return for whom an artifact's newest version is awaited; None if it is available, or lost."""
        if newest.key not in self._fallbacks or self._given_up.get(newest.key) == newest:
            return None
        holders = dict.fromkeys((newest.signer, *self._replica_map.holders_of_this_or_later(newest)))
        certificates = filter(None, map(self._catalog.certificate, holders))
        awaited = (Awaited(newest, holder.name, self._until(holder, newest, now)) for holder in certificates)
        last = max(awaited, key=lambda found: found.until, default=None)
        return last if last is not None and now < last.until else None

    def all(self, now: float) -> list[Awaited]:
        """Return the awaited versions of all kinds."""
        records = filter(None, map(self._catalog.get, self._fallbacks))
        return [awaited for record in records if (awaited := self.of(record, now)) is not None]

    def give_up(self, records: Iterable[Record]) -> None:
        """Let `wait` accept older versions than these. They still arrive if their holders return."""
        self._given_up = {key: known for key, known in self._given_up.items() if key in self._fallbacks}
        self._given_up |= {record.key: record for record in records}

    def on_member_up(self, peer: PeerId, now: float) -> None:
        """Note that a member has joined or returned, and is about to list its copies."""
        self._up_at = {member: at for member, at in self._up_at.items() if now < at + _MAX_LISTING}
        self._up_at[peer] = now

    def _until(self, holder: NodeCertificate, record: Record, now: float) -> float:
        """Return until when a holder may bring a version back."""
        if holder.name == self._name:
            return -NEVER
        running = self._membership.peer_named(holder.name)
        if running is not None and running in self._membership.alive():
            # The holder is back, or a machine has replaced it. Its list of copies will show which.
            listing = GRACE if self._replica_map.knows_holdings(running) else _MAX_LISTING
            return self._up_at.get(running, -NEVER) + listing
        if not self._absent_holders.may_return(holder.peer_id):
            return -NEVER
        if (until := self._absent_holders.awaited_until(holder.peer_id)) is not None:
            return until
        # We have started since it went, which it most likely did right after the publication.
        age = max(0.0, self._clock.wall(now) - record.attrs.published_at / 1000)
        return now - age + self._rules.settings.repair_after_seconds
