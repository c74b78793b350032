"""Decide which versions are downloaded and kept in spite of `keep:`, because `deliver:` needs them.

A node with `keep: {newest: 2}` is down while five checkpoints are published. Its folder should still get all
five. So a version that the folder lacks is needed: it is downloaded whatever `keep:` says, and not evicted
until it is delivered. So are its sidecars and, if it is a pointer, its target.

In two cases `keep:` still applies, and `status` names the versions that it withholds, or counts the games:

- A node that joins after 500 checkpoints skips this backlog: names that the folder never had, and that were
  published both before its `deliver:` rule first applied and before this peer started.
- The folder gets links and not copies. A link would disappear as soon as its replica was evicted. Only a
  file that keeps its replica because it grows (`growing_files.py`) gets its updates.

Nothing here is stored. After a restart or a reload, the code that writes the folders reports each slot again.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple

from ringgossip._base.text import names_text
from ringgossip.content.descent import Descent, descent
from ringgossip.content.order import is_older
from ringgossip.content.pointers import Target, target_of
from ringgossip.content.record import Record
from ringgossip.kinds import KINDS
from ringgossip.problems import Problem, problem
from ringgossip.protocol.catalog.delivered import DeliveredPath
from ringgossip.protocol.catalog.pointer_rules import FolderRules, IsThere
from ringgossip.protocol.catalog.version_choice import Choice, Slot
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import Out
from ringgossip.protocol.interfaces.retention import GrowthRules
from ringgossip.protocol.policy.receiving_rules import Refusal
from ringgossip.protocol.replicas.assignment.local_demand import content_of

_MAX_COUNTED: Final = 1000  # withheld versions that one call of `status` counts
_MAX_NAMED: Final = 3  # and that it names


class _Awaited(NamedTuple):
    """The version that a path waits for, and what must be downloaded for it whatever `keep:` says."""

    record: Record
    needs: tuple[Target, ...]


def _is_newer_pointer(record: Record, delivered: DeliveredPath | None) -> bool:
    """Return whether `record` is a later version of a pointer that was delivered, whatever its content.

    The versions of a marker differ only in their target. One made by `publish` has no target, so it is enough
    if either version has one.
    """
    if delivered is None:
        return False
    if not delivered.target and not target_of(record):
        return False
    return is_older(delivered, record)


class DeliveryNeeds:
    """Tracks the versions that delivery folders lack, and exempts the needed ones from `keep:`."""

    def __init__(self, context: Context, choice: Choice, growing: GrowthRules) -> None:
        self._started_at = context.started_at
        self._clock = context.clock
        self._flags = context.flags
        self._rules = context.rules
        self._wants = context.wants
        self._transfer = context.transfer
        self._versions = context.versions
        self._choice = choice
        self._growing = growing
        self._lacking: dict[tuple[FolderRules, Slot], _Awaited] = {}
        self._demand = context.demand

    def clear(self) -> None:
        """Forget all paths, because the rules may have changed."""
        self._lacking.clear()
        self._demand.undelivered.clear()

    def on_path_checked(
        self,
        folder: FolderRules,
        slot: Slot,
        has: DeliveredPath | None,
        links: bool,
        is_there: IsThere,
        now: float,
    ) -> Out:
        """Record the state of a path after an attempt to deliver to it, and download the content it needs.

        `has` is what was delivered there, if anything. `links` says that the folder gets links and not
        copies. `is_there` returns whether a pointer's target is present. Returns the effects that start the
        downloads.
        """
        # A file of games may get another path once it is compared with the file before it. Its first slot is
        # never checked again, so the needs of all its paths are stored together.
        usual_slot = slot._replace(at="")
        previous = self._lacking.pop((folder, usual_slot), None)
        old_needs = previous.needs if previous else ()
        record = self._choice.awaited(slot, has, now)
        if record is None or (KINDS[record.kind].rescues_games and folder.slot_of(record.key) != slot):
            return self._replace_needs(old_needs, (), now)

        is_lacking = _is_newer_pointer(record, has) or not folder.has(slot, record.root.hex())
        lacks_new_version = is_lacking and not self._is_backlog(record, has, folder.since(slot))
        overrides_keep = lacks_new_version and self._overrides_keep(record, links)
        needs = tuple(self._needed_content(record, is_lacking, overrides_keep, is_there))
        # `problems` names the versions that `keep:` withholds, except for games, which `status` only counts.
        may_be_reported = is_lacking and not KINDS[record.kind].has_games
        if needs or may_be_reported:
            self._lacking[folder, usual_slot] = _Awaited(record, needs)
        if lacks_new_version and KINDS[record.kind].live:
            self._growing.on_version_awaited(record, now)
        return self._replace_needs(old_needs, needs, now)

    def _replace_needs(self, before: tuple[Target, ...], needs: tuple[Target, ...], now: float) -> Out:
        """Replace one path's needs `before` by `needs`, and start downloading those that are new."""
        self._demand.undelivered.update(needs)
        self._demand.undelivered.subtract(before)
        for need in before:
            if not self._demand.undelivered[need]:
                del self._demand.undelivered[need]
        out: Out = []
        for need in needs:
            if need not in before:
                out += self._download(need, now)
        return out

    def _overrides_keep(self, record: Record, links: bool) -> bool:
        """Return whether a version that is no backlog is delivered whatever `keep:` says."""
        if self._growing.is_postponed(record):
            return False
        if not links or target_of(record) is not None:
            return True
        # A link would disappear when `keep:` evicts the replica. But that of a growing file stays.
        replica = self._versions.visible(record.key)
        if replica is None or not KINDS[record.kind].live:
            return False
        return descent(replica, record) is Descent.CONTINUES

    def _is_backlog(self, record: Record, delivered: DeliveredPath | None, rule_since: float) -> bool:
        """Return whether a version that a folder lacks is from before the folder's time, and may be skipped.

        `rule_since` is when the folder's rule first applied, in Unix seconds.
        """
        if target_of(record) is not None and record.sequence > 1:
            # `latest` is rewritten at each checkpoint, and is never backlog. A `DONE` per checkpoint may be.
            return False
        if delivered is not None:
            return False  # It updates a file that the folder has.
        started_at = self._clock.wall(self._started_at)
        since_ms = 1000 * min(rule_since, started_at)  # The stored time may be from a wrong clock.
        was_published_since = 0 < since_ms <= record.attrs.published_at
        return not was_published_since

    def _needed_content(
        self, record: Record, is_lacking: bool, overrides_keep: bool, is_there: IsThere
    ) -> Iterator[Target]:
        """Yield the content that is exempt from `keep:`: of the version, its sidecars and its target.

        `is_lacking` says that the folder lacks the version, and `overrides_keep` that it must get it.
        Any other version that is on this node anyway may still need its sidecars and its target.
        """
        if overrides_keep:
            yield content_of(record)
        elif self._choice.readable(record) != record:
            return  # The version is not here, and `keep:` may withhold it with its sidecars and target.
        # These are the newest bundle, and ours for this version.
        bundle, local_bundle = self._choice.sidecars(record)
        if bundle is not None:
            was_never_here = not local_bundle and not self._flags.is_evicted(bundle)
            if overrides_keep or was_never_here:
                yield content_of(bundle)
        target = target_of(record)
        if target is None or not is_lacking:
            return
        # A marker from the backlog gets its target only if both are of one kind, so that the same `keep:`
        # limits the markers. Thousands of old markers of another kind could each fetch a checkpoint.
        if (overrides_keep or target.kind == record.kind) and not is_there(target):
            yield target

    def _download(self, need: Target, now: float) -> Out:
        """Start downloading the listed versions with this content, even if `keep:` has evicted them."""
        out = Out()
        of_any_author = Slot(need.kind, origin="", name=need.name)
        for record in self._choice.listed(of_any_author):
            if not self._demand.is_undelivered(record):
                continue
            if self._has_keep_rule(record):
                out += self._flags.forget_eviction(record.key)
            if self._wants.wants_now(record, now):
                out += self._transfer.want(record, now)
        return out

    def _has_keep_rule(self, record: Record) -> bool:
        return any(rule.kind == record.kind for rule in self._rules.settings.keep)

    def _is_withheld(self, record: Record) -> bool:
        """Return whether `keep:` is the reason why we do not download a version."""
        if not self._has_keep_rule(record):
            return False
        verdict = self._wants.our_verdict(record)
        return isinstance(verdict, Refusal) and verdict.code == "evicted"

    def problems(self) -> list[Problem]:
        """Return one problem for all that `keep:` withholds from `deliver:`."""
        withheld = (awaited.record for awaited in self._lacking.values() if self._is_withheld(awaited.record))
        names = list(dict.fromkeys(record.key.text for record in islice(withheld, _MAX_COUNTED)))
        if not names:
            return []
        listing = names_text(names, _MAX_NAMED)
        if len(names) == _MAX_COUNTED:
            listing = f"at least {listing}"
        remedy = (
            "fetch one with `ringgossip wait KIND NAME --delivered`, raise the limit, narrow `match:`, "
            "or let old names expire with `retention:`"
        )
        return [problem("keep_withholds", f"`keep:` withholds {listing} from `deliver:`", remedy)]
