"""Have other members hash their copy of a version now, before its author deletes the original.

`ringgossip offload` deletes the user's file, so it must not rely on a copy that was silently corrupted.

A plain pledge checks only a file's size and mtime. A verification reads every byte, and ends with a pledge.

Only *staying* members count: alive, not about to leave, and on another disk. Each failure domain counts once.
"""

from dataclasses import dataclass, field
from typing import Final

from ringgossip.content.record import Record
from ringgossip.identity import PeerId
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import Out, VerifyCopy
from ringgossip.protocol.policy.receiving_rules import Candidate, may_push
from ringgossip.protocol.replicas.holdings.replica_map import entry_of
from ringgossip.protocol.replicas.removal.eviction import Eviction
from ringgossip.wire.messages import Verified, VerifyWanted

# Seconds between repeats of a request: it may be lost with its link, and a copy that failed may have been
# repaired.
_REPEAT: Final = 5.0
_GRACE: Final = 2 * _REPEAT  # seconds that a holder has to answer, besides the time for hashing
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
    answers: dict[PeerId, bool] = field(default_factory=dict)  # holder -> whether it verified and pledged
    # The members that have had an offer in this round, and those that are not eligible for one.
    skip_in_offers: dict[PeerId, None] = field(default_factory=dict)
    offer_at: float = 0.0  # when the next offer is due; 0 before the first

    def has_refused(self, peer: PeerId) -> bool:
        """Return whether a holder's last answer was no."""
        return self.answers.get(peer) is False


def _may_read(member: Candidate, kind: str, record: Record | None) -> bool:
    """Return whether a member has the right to read `record` or, without a record, the kind."""
    if member.reader is None:
        return True  # Its rights are not restricted.
    if record is None:
        return member.reader.may_read_kind(kind)
    return member.reader.may_read(record.kind, record.origin, record.name)


class OffloadVerification:
    """Both sides of a verification. It has no timer: the task of `offload` calls `advance`."""

    def __init__(self, context: Context, eviction: Eviction) -> None:
        self._membership = context.membership
        self._unsent = context.unsent
        self._rules = context.rules
        self._versions = context.versions
        self._replica_map = context.replica_map
        self._placement = context.placement
        self._offering = context.offering
        self._eviction = eviction
        self._is_pulled = context.serving.is_pulled
        self._checks: list[Check] = []
        self._hashing: dict[bytes, dict[PeerId, None]] = {}  # entry -> peers waiting for the result

    # --- the requester --------------------------------------------------------------------------

    def eligible_members(self, kind: str, record: Record | None = None) -> list[Candidate]:
        """Return the staying, lasting members that hold or may take a copy."""
        me = self._rules.myself()
        eligible = []
        for member in self._placement.staying_members(self._membership.alive()):
            if member.ephemeral:
                continue
            has_copy = record is not None and self._replica_map.has_copy(member.peer, record)
            may_read = _may_read(member, kind, record)
            if has_copy or (may_read and may_push(me, member, kind)):
                eligible.append(member)
        return eligible

    def verified_holders(self, check: Check) -> list[Candidate]:
        """Return one member for each disk on which the version was verified and still is."""
        by_disk = {
            node.failure_domain: node
            for node in self._eligible_holders(check)
            if check.answers.get(node.peer)
        }
        return list(by_disk.values())

    def _eligible_holders(self, check: Check) -> list[Candidate]:
        record = check.record
        eligible = self.eligible_members(record.kind, record)
        return [node for node in eligible if self._replica_map.has_copy(node.peer, record)]

    def advance(self, check: Check, now: float) -> Out:
        """Return the next messages that work toward `check.copies` verified copies on different disks.

        Holders get a request to verify, which is repeated every `_REPEAT` seconds. While there are too few,
        other members get an offer to download the version. Call this until `verified_holders` returns enough,
        then call `end`.
        """
        if check not in self._checks:
            self._checks.append(check)
        holders = sorted(
            self._eligible_holders(check), key=lambda holder: self._request_order(holder.peer, check)
        )
        still_holding = {holder.peer for holder in holders}
        check.answers = {peer: granted for peer, granted in check.answers.items() if peer in still_holding}
        # The disks that have verified the version, or are expected to. No more than needed are asked.
        disks = {holder.failure_domain for holder in self.verified_holders(check)}
        time_to_hash = check.record.size / _MIN_HASH_RATE
        out: Out = []
        for holder in holders:
            if len(disks) >= check.copies:
                break
            if holder.failure_domain in disks:
                continue
            check.overdue_at.setdefault(holder.peer, now + _GRACE + time_to_hash)
            is_silent = now >= check.overdue_at[holder.peer]
            if not is_silent and not check.has_refused(holder.peer):
                disks.add(holder.failure_domain)
            out += self._request_if_due(check, holder.peer, now)
        missing_copies = check.copies - len(disks)
        if missing_copies > 0:
            out += self._offer_if_due(check, missing_copies, now)
        return out

    def _request_if_due(self, check: Check, holder: PeerId, now: float) -> Out:
        was_just_asked = holder in check.asked and now < check.asked[holder] + _REPEAT
        if was_just_asked:
            return []
        check.asked[holder] = now
        return self._unsent.say(holder, VerifyWanted(entry_of(check.record)))

    def _offer_if_due(self, check: Check, count: int, now: float) -> Out:
        if now < check.offer_at:
            return []
        has_offered_before = check.offer_at != 0
        check.offer_at = now + _REPEAT
        if has_offered_before and self._is_pulled(check.record.root):
            return []  # An earlier offer is being downloaded: wait for that copy.
        return self._offer(check, count)

    def _request_order(self, peer: PeerId, check: Check) -> tuple[bool, bool]:
        """Return a holder's sort key: those that refused come last, and those already asked before others."""
        return check.has_refused(peer), peer not in check.asked

    def _offer(self, check: Check, count: int) -> Out:
        """Offer the version to up to `count` more eligible members; start over once all have had an offer."""
        eligible = {node.peer: None for node in self.eligible_members(check.record.kind, check.record)}
        # `Offering.offer` skips `check.skip_in_offers`, and adds the peers to which it makes an offer.
        ineligible = {peer: None for peer in self._membership.alive() if peer not in eligible}
        check.skip_in_offers = check.skip_in_offers | ineligible
        count_before = len(check.skip_in_offers)
        out = self._offering.offer(check.record, count, check.skip_in_offers, insist=True, backup=False)
        if len(check.skip_in_offers) > count_before:
            return out
        check.skip_in_offers = ineligible  # No member was left, so start over.
        return self._offering.offer(check.record, count, check.skip_in_offers, insist=True, backup=False)

    def end(self, check: Check) -> None:
        """Stop listening for answers."""
        if check in self._checks:
            self._checks.remove(check)

    def receive(self, message: VerifyWanted | Verified, sender: PeerId) -> Out:
        """Handle a request by starting to hash the copy, or record an answer."""
        if isinstance(message, VerifyWanted):
            return self._on_request(message.entry, sender)
        for check in self._checks:
            if sender in check.asked and entry_of(check.record) == message.entry:
                check.answers[sender] = message.granted
        return []

    # --- the holder -----------------------------------------------------------------------------

    def _on_request(self, entry: bytes, sender: PeerId) -> Out:
        """Start to hash our copy, unless that is under way. Refuse if we have no copy that stays."""
        if entry in self._hashing:
            self._hashing[entry][sender] = None
            return []
        record = self._versions.staying_version(entry)
        if record is None:
            return self._unsent.say(sender, Verified(entry, granted=False))
        if len(self._hashing) >= _MAX_HASHING:
            return []
        self._hashing[entry] = {sender: None}
        return [VerifyCopy(record)]

    def on_copy_hashed(self, record: Record, intact: bool, now: float) -> Out:
        """Answer all peers that are waiting for this version's verification.

        The answer is yes only if the copy is `intact`, and we can pledge it.
        """
        entry = entry_of(record)
        granted = False
        if intact:
            granted = self._eviction.pledge_verified_copy(record, now)
        out: Out = []
        for requester in self._hashing.pop(entry, {}):
            out += self._unsent.say(requester, Verified(entry, granted))
        return out
