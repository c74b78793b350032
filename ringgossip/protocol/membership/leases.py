"""Leases: how long a token node stays a member while the authority's key is gone.

**A node of a renewed token is a member until that token ends, or until 30 days after a member last saw it,
whichever is later.** While the key's peer runs, it keeps the token valid, and leases decide nothing.

- A token is *renewed* if the latest renewal list has it (`identity/renewals.py`). A token that the key's peer
  has given up is missing from every later list, so its nodes have no lease, whatever happens to that peer.
- A lease belongs to one certificate, and so to one node key, which TLS verifies. Only a member gets one. The
  holder of an ended token can sign new certificates with any date, but no peer has seen them.
- Neighbours report their leases to each other, so a peer that was off accepts the nodes that joined
  meanwhile. They send the time that is left, so their clocks need not agree.
- A peer that was off saw no node. If leases ran out meanwhile, it gives one more day to the nodes that it saw
  on its last day with any member. So a cluster survives being switched off for longer than a lease. A node
  that went earlier gets none, because it was absent from a cluster that kept running.

A member can report a false lease, but only for a renewed token, which a running authority would extend
anyway. Revocations are checked apart from all dates. Records do not depend on leases.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import Final

from ringgossip._base.text import utc_text
from ringgossip.identity import PeerId
from ringgossip.identity.certificate import NodeCertificate, expired
from ringgossip.problems import NOTE, WARNING, Problem, problem
from ringgossip.protocol import flag_rows
from ringgossip.protocol.core import LINK, Out, PersistFlag, Send
from ringgossip.protocol.membership.member_states import LENIENT
from ringgossip.protocol.token_extensions import TokenExtensions
from ringgossip.wire.messages import MAX_LEASES, Extensions

_DAY: Final = 86_400
LEASE: Final = 30 * _DAY
GRACE: Final = _DAY  # for the nodes that we saw last, after we were off
_STEP: Final = 3600  # A lease is rewritten when it gains this many seconds. Reports are this far apart.
_WARN_AHEAD: Final = 7 * _DAY  # of the end of our own lease
_MISSED_RENEWAL: Final = _DAY + _STEP  # The key's peer signs a list every day.


class Leases:
    """The end of each lease, by our own clock."""

    def __init__(
        self,
        *,
        me: PeerId,
        extensions: TokenExtensions,
        certificate_of: Callable[[PeerId], NodeCertificate | None],
        flags: flag_rows.FlagRows,
    ) -> None:
        """`flags` are the persisted flags of earlier runs."""
        self._me = me
        self._extensions = extensions
        self._certificate_of = certificate_of
        self._ends = flag_rows.leases(flags)
        self._swept_at = flag_rows.leases_swept_at(flags)  # We were running then, and not an hour later.
        self._member_seen_at = flag_rows.member_seen_at(flags) or self._swept_at
        self._offset: float | None = None  # wall clock minus monotonic clock; None before the first reading

    # --- the rule ---------------------------------------------------------------------------------

    def extended(self, certificate: NodeCertificate) -> NodeCertificate:
        """Return `certificate` with the end that is in force: its own, an extension's, or its lease's."""
        certificate = self._extensions.extended(certificate)
        lease = self._ends.get(certificate.peer_id, 0)
        if lease > certificate.not_after and self.is_renewed(certificate):
            return replace(certificate, not_after=lease)
        return certificate

    def is_renewed(self, certificate: NodeCertificate) -> bool:
        """Return whether the key's peer was extending this node's token when it was last heard from."""
        grant, renewals = certificate.grant, self._extensions.renewals
        if grant is None:
            return False
        end = self._extensions.extended(certificate).not_after
        if renewals is not None and grant.token in renewals.ends:
            return end <= renewals.ends[grant.token]  # The user has chosen any later end, with `extend`.
        # The key's peer may have been lost before it could list a new token.
        is_newer_than_list = renewals is None or grant.not_before + LENIENT >= renewals.signed_at
        return grant.is_renewed and is_newer_than_list and end == certificate.not_after

    def end_of(self, peer: PeerId) -> int:
        """Return the end of a node's lease in Unix seconds; 0 if it has none."""
        return self._ends.get(peer, 0)

    # --- inputs -----------------------------------------------------------------------------------

    def clock_read(self, wall: float, alive: Sequence[PeerId], linked: Sequence[PeerId], now: float) -> Out:
        """Take a reading of our wall clock, and renew the leases of the members that are `alive`."""
        self._offset = wall - now
        out: Out = []
        is_sweep_due = not 0 <= wall - self._swept_at < _STEP
        if is_sweep_due and self._ends:
            out += self._sweep(int(wall))
        for peer in alive:
            out += self.seen(peer, now)
        if is_sweep_due and (report := self.report(now)):
            out += [Send(peer, Extensions((), leases=report), LINK) for peer in linked]
        return out

    def seen(self, peer: PeerId, now: float) -> Out:
        """Renew the lease of a member that is alive, and ours, since that member sees us too."""
        if self._offset is None or peer == self._me:
            return []
        wall = int(now + self._offset)
        out: Out = []
        for node in (peer, self._me):
            certificate = self._certificate_of(node)
            if certificate is None or not self.is_renewed(certificate):
                continue
            if not expired(self.extended(certificate), wall):
                out += self._prolong(node, wall + LEASE, wall)
        if self._ends and not 0 <= wall - self._member_seen_at < _STEP:
            self._member_seen_at = wall
            out.append(flag_rows.store_member_seen_at(wall))
        return out

    def report_received(self, report: Iterable[tuple[bytes, int]], now: float) -> Out:
        """Adopt the leases that a neighbour reports, where they end later than ours."""
        if self._offset is None:
            return []
        wall = int(now + self._offset)
        out: Out = []
        for peer, seconds_left in report:
            if peer in self._ends or len(self._ends) < MAX_LEASES:
                out += self._prolong(PeerId(peer), wall + min(seconds_left, LEASE), wall)
        return out

    def report(self, now: float) -> tuple[tuple[bytes, int], ...]:
        """Return (node, seconds left) for our neighbours; nothing while the tokens are being extended."""
        if self._offset is None:
            return ()
        wall = int(now + self._offset)
        report = []
        for peer, end in self._ends.items():
            certificate = self._certificate_of(peer)
            if certificate is None or end <= wall + GRACE:  # A day of grace does not mean that we saw it.
                continue
            token_end = self._extensions.extended(certificate).not_after
            if token_end < wall + LEASE - _MISSED_RENEWAL and self.is_renewed(certificate):
                report.append((peer, min(end - wall, LEASE)))
        report.sort(key=lambda lease: -lease[1])
        return tuple(report[:MAX_LEASES])

    def _prolong(self, peer: PeerId, end: int, wall: int) -> Out:
        if end < self.end_of(peer) + _STEP:
            return []
        out: Out = []
        if not self._ends:  # No sweep has recorded that we run.
            out.append(self._note_sweep(wall))
        self._ends[peer] = end
        return [*out, flag_rows.store_lease(peer, end)]

    def _sweep(self, wall: int) -> Out:
        """Adjust the leases to a pause or a step of the clock, and delete those that no longer count."""
        out: Out = []
        last_contact = min(self._member_seen_at, self._swept_at)  # The clock may have been set back.
        for peer, old_end in list(self._ends.items()):
            end = min(old_end, wall + LEASE)
            was_seen_last = old_end - LEASE >= last_contact - _DAY
            # We ran during its last day, or that was a day of grace, which a restart must not repeat.
            has_had_last_day = old_end <= self._swept_at + GRACE
            if was_seen_last and not has_had_last_day:
                end = max(end, wall + GRACE)
            certificate = self._certificate_of(peer)
            if end < wall or certificate is None or not self.is_renewed(certificate):
                del self._ends[peer]
                out.append(flag_rows.store_lease(peer, 0))
            elif end != old_end:
                self._ends[peer] = end
                out.append(flag_rows.store_lease(peer, end))
        return [*out, self._note_sweep(wall)]  # Last, so that a crash repeats the sweep.

    def _note_sweep(self, wall: int) -> PersistFlag:
        self._swept_at = wall
        return flag_rows.store_leases_swept_at(wall)

    # --- status -----------------------------------------------------------------------------------

    def problems(self, alive: Sequence[PeerId], is_down: Callable[[str], bool], now: float) -> list[Problem]:
        """Return the problems of a node whose cluster relies on leases."""
        if self._offset is None:
            return []
        wall = now + self._offset
        return [*self._own_lease_ends(wall), *self._authority_absent(alive, is_down, wall)]

    def _own_lease_ends(self, wall: float) -> list[Problem]:
        """Return the problem of a node that only its lease keeps a member, and that reaches no other."""
        ours = self._certificate_of(self._me)
        if ours is None or ours.grant is None:
            return []
        token_end, end = self._extensions.extended(ours).not_after, self.extended(ours).not_after
        if end == token_end or not 0 <= end - wall <= _WARN_AHEAD:
            return []
        tense = "ended" if wall > token_end else "ends"
        refused_at = min(end, self._member_seen_at + LEASE)  # Only we count our day of grace.
        if wall > refused_at:
            fate = (
                f"Members that kept running refuse it since {utc_text(refused_at)}; "
                f"if all were off, they have until {utc_text(end)} to meet"
            )
        else:
            fate = f"Members refuse it from {utc_text(refused_at)}"
        found = problem(
            "token_ends",
            f"{ours.grant.token} {tense} at {utc_text(token_end)}, and this machine last saw a member at "
            f"{utc_text(self._member_seen_at)}. {fate}",
            "start the other machines, or the one with the cluster's key; "
            "see `ringgossip help back-up-keys-and-recover`",
            about=ours.grant.token,
        )
        return [found._replace(severity=WARNING) if end - wall > GRACE else found]

    def _authority_absent(
        self, alive: Sequence[PeerId], is_down: Callable[[str], bool], wall: float
    ) -> list[Problem]:
        """Return what cannot be done without the key, if its peer is silent and members rely on leases."""
        renewals = self._extensions.renewals
        is_list_fresh = renewals is not None and wall <= renewals.signed_at + _MISSED_RENEWAL
        if renewals is not None and is_list_fresh and not is_down(renewals.node):
            return []
        members = list(filter(self.is_renewed, filter(None, map(self._certificate_of, alive))))
        if not members:
            return []
        if renewals is None:  # The key is on a laptop, and has only made these tokens.
            used_at = max(member.grant.not_before for member in members if member.grant) + LENIENT
            key, first_step = "the cluster's key", "start the machine that has it"
        else:
            used_at = renewals.signed_at
            key, first_step = f"the cluster's key, last used on {renewals.node},", f"start {renewals.node}"
        has_missed_renewal = wall > used_at + _MISSED_RENEWAL
        if renewals is None and not has_missed_renewal:
            return []  # The first list may be on its way.
        ends = [self._extensions.extended(member).not_after for member in members]
        when = "are refused" if wall > min(ends) else f"are refused from {utc_text(min(ends))}"
        # A node that is alone cannot know whether the others go on, and they may refuse it.
        opening = "Members go on, but without" if len(alive) > 1 else "Without"
        found = problem(
            "authority_absent",
            f"{key} is not heard from. {opening} "
            "it you cannot make, extend or revoke a token, or enroll, retire or revoke a machine. Machines "
            f"that are new, or absent for {LEASE // _DAY} days, {when}",
            f"{first_step}, or see `ringgossip help back-up-keys-and-recover`",
        )
        return [found if has_missed_renewal else found._replace(severity=NOTE)]
