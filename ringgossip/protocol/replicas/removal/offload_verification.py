"""Have other members hash their copy of a version now, before its author deletes the original.

`ringgossip offload` deletes the user's file, so it must not rely on a copy that was silently corrupted.

A plain pledge checks only a file's size and mtime. A verification reads every byte, and ends with a pledge.

Terms:

- A *pledge* is a holder's promise to keep its copy for ten minutes, so that another node can remove its own.
- A *lasting* node is one that is not marked as ephemeral, as a spot instance would be.
- A node's `place` is its failure domain: nodes that share a disk have the same one.
- An *entry* is the 72 bytes that name a version in messages: key hash, sequence and content hash (root).
- A *staying* member is alive, is not about to leave, and has another disk than ours.
"""

from dataclasses import dataclass, field
from typing import Final

from ringgossip.content.record import Record
from ringgossip.identity import PeerId
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import Out, VerifyCopy
from ringgossip.protocol.policy.eligibility import Candidate, may_push
from ringgossip.protocol.replicas.holdings.replica_map import entry_of
from ringgossip.protocol.replicas.removal.eviction import Eviction
from ringgossip.wire.messages import Verified, VerifyWanted

# Seconds between repeats of a request: it may be lost with its link, and a copy that failed may have been
# repaired.
_REPEAT: Final = 5.0
# A holder that hashes more slowly than this, in bytes per second, counts as silent, and another one is asked
# too. Its late answer still counts.
_MIN_HASH_RATE: Final = 100e6
# Max versions being hashed at once. Further requests are dropped, and their senders repeat them.
_MAX_HASHING: Final = 64


@dataclass(slots=True, eq=False)
class Check:
    """One caller's attempt to get verified copies of a version."""

    record: Record
    copies: int
    asked: dict[PeerId, float] = field(default_factory=dict)  # holder -> when we last asked it to verify
    overdue_at: dict[PeerId, float] = field(default_factory=dict)  # holder -> when it counts as silent
    answers: dict[PeerId, bool] = field(default_factory=dict)
    offered: dict[PeerId, None] = field(default_factory=dict)
    offer_at: float = 0.0


class OffloadVerification:
    """Both sides of a verification. It has no timer: the task of `offload` calls `advance`."""

    def __init__(self, context: Context, eviction: Eviction) -> None:
        self._membership = context.membership
        self._unsent = context.unsent
        self._rules = context.rules
        self._versions = context.versions
        self._replica_map = context.replica_map
        self._placement = context.placement
        self._eviction = eviction
        self._is_pulled = context.serving.is_pulled
        self._checks: list[Check] = []
        self._hashing: dict[bytes, dict[PeerId, None]] = {}  # entry -> peers waiting for the result

    # --- the requester --------------------------------------------------------------------------

    def eligible(self, kind: str, record: Record | None = None) -> list[Candidate]:
        """Return the staying, lasting members that hold or may take a copy."""
        me = self._rules.myself()
        found = []
        for candidate in self._placement.staying(self._membership.alive()):
            peer = candidate.peer
            if candidate.ephemeral:
                continue
            holds = record is not None and self._replica_map.has_copy(peer, record)
            reader = candidate.reader
            reads = reader is None or (reader.may_read(*record.key) if record else reader.may_read_kind(kind))
            if holds or (reads and may_push(me, candidate, kind)):
                found.append(candidate)
        return found

    def verified(self, check: Check) -> list[Candidate]:
        """Return one member for each disk on which the version was verified and still is."""
        by_disk = {node.place: node for node in self._holders(check) if check.answers.get(node.peer)}
        return list(by_disk.values())

    def _holders(self, check: Check) -> list[Candidate]:
        record = check.record
        eligible = self.eligible(record.kind, record)
        return [node for node in eligible if self._replica_map.has_copy(node.peer, record)]

    def advance(self, check: Check, now: float) -> Out:
        """Return the next messages that work toward `check.copies` verified copies on different disks.

        Holders get a request to verify, which is repeated every `_REPEAT` seconds. While there are too few,
        other members get an offer to download the version. Call this until `verified` returns enough, then
        call `end`.
        """
        if check not in self._checks:
            self._checks.append(check)
        record = check.record
        holders = sorted(self._holders(check), key=lambda holder: self._rank(holder.peer, check))
        still_holding = {holder.peer for holder in holders}
        check.answers = {peer: granted for peer, granted in check.answers.items() if peer in still_holding}
        # The disks that have verified the version, or are expected to. No more than needed are asked.
        counted_on = {holder.place: None for holder in self.verified(check)}
        out: Out = []
        for holder in holders:
            if holder.place in counted_on or len(counted_on) >= check.copies:
                continue
            overdue_at = check.overdue_at.setdefault(
                holder.peer, now + 2 * _REPEAT + record.size / _MIN_HASH_RATE
            )
            if check.answers.get(holder.peer) is not False and now < overdue_at:
                counted_on[holder.place] = None
            if now >= check.asked.get(holder.peer, -_REPEAT) + _REPEAT:
                check.asked[holder.peer] = now
                out += self._unsent.say(holder.peer, VerifyWanted(entry_of(record)))
        if len(counted_on) < check.copies and now >= check.offer_at:
            is_first_offer = not check.offer_at
            # While an earlier offer is being downloaded, wait for that copy.
            if is_first_offer or not self._is_pulled(record.root):
                out += self._offer(check, check.copies - len(counted_on))
            check.offer_at = now + _REPEAT
        return out

    def _rank(self, peer: PeerId, check: Check) -> tuple[bool, bool]:
        """Sort holders: those that never refused first, then those already asked."""
        has_refused = check.answers.get(peer) is False
        return has_refused, peer not in check.asked

    def _offer(self, check: Check, count: int) -> Out:
        """Offer the version to up to `count` more eligible members; start over once all have had an offer."""
        eligible = {node.peer: None for node in self.eligible(check.record.kind, check.record)}
        # `offer` skips the peers in `offered`, so add those whose copies would not count.
        skipped = {peer: None for peer in self._membership.alive() if peer not in eligible}
        for offered in (check.offered | skipped, skipped):
            before, check.offered = len(offered), offered
            out = self._placement.offer(check.record, count, offered, insist=True, backup=False)
            if len(offered) > before:
                break
        return out

    def end(self, check: Check) -> None:
        """Stop listening for answers."""
        if check in self._checks:
            self._checks.remove(check)

    def receive(self, message: VerifyWanted | Verified, sender: PeerId) -> Out:
        """Handle a request by starting to hash the copy, or record an answer."""
        entry = message.entry
        if isinstance(message, Verified):
            for check in self._checks:
                if sender in check.asked and entry_of(check.record) == entry:
                    check.answers[sender] = message.granted
            return []
        if entry in self._hashing:
            self._hashing[entry][sender] = None
            return []
        if (record := self._versions.stays(entry)) is None:
            return self._unsent.say(sender, Verified(entry, False))
        if len(self._hashing) >= _MAX_HASHING:
            return []
        self._hashing[entry] = {sender: None}
        return [VerifyCopy(record)]

    # --- the holder -----------------------------------------------------------------------------

    def hashed(self, record: Record, intact: bool, now: float) -> Out:
        """Answer all peers that are waiting for this version's verification.

        The answer is yes only if the copy is `intact`, and we can pledge it.
        """
        entry = entry_of(record)
        granted = intact and self._eviction.pledge_verified(record, now)
        waiting = self._hashing.pop(entry, {})
        return [effect for peer in waiting for effect in self._unsent.say(peer, Verified(entry, granted))]
