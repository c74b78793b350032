"""Decide what each path of a delivery folder should hold, and which paths to check next.

`deliver:` puts the cluster's files into a folder where programs read them. Each slot there has an entry
(`DeliveredPath`) that notes what was put into it: a copy of a replica, or a symlink to one.

Say that version 8 of `model.pt` arrives, which marks its slot as dirty. A driver takes the slot with `begin`,
calls `decide`, carries that out, and calls `checked`. `folders/delivery/` does so with real files, and the
simulator without any. Only the driver changes the entries; nothing else here outlives a restart.

Normally the slot gets the latest version of any author that can still be fetched. These modules amend that:

    sidecars.py   `model.pt` waits briefly for its `model.pt.sha256`
    pointers.py   `latest.txt` waits for the model that it names, which then stays
    renames.py    the old path of a renamed file stays until the new one is delivered
    collisions.py two workers' files of one name get a path each
    order.py      `_SUCCESS` waits for the parts that were finished before it

So do the `parts.py` that come from `checkpoints/rules/delivery/` and `games/rules/delivery/`:

    saves.py      `model.pt` waits for the `optimizer.pt` that was written with it
    inbox.py      `step-5.pt` arrives and stays, although its trainer has deleted it
    replaced.py   a lost machine's games keep their path, and a new file of that name gets another
    twins.py      a file that a worker publishes again under a new name is delivered once

In two cases a file that a program removes is not delivered again. In an *inbox*, a rule with `once`, the
program takes the files away. In a folder that this node also mirrors, the file's entry gets `is_away`.
"""

import json
import math
from collections.abc import Callable, Container, Iterable, Sequence
from contextlib import AbstractContextManager
from functools import partial
from typing import Final, NamedTuple

from ringgossip._base.text import names_text
from ringgossip._base.tree_names import is_tree_part
from ringgossip.config.settings import DeliverRule
from ringgossip.content.batches import is_batch
from ringgossip.content.named_paths import link_text, named_path
from ringgossip.content.order import is_older, pattern_of
from ringgossip.content.pointers import Target, target_of
from ringgossip.content.record import ArtifactKey, Record, is_executable
from ringgossip.content.sidecars import belongs_to, bundle_key
from ringgossip.folders.rules.delivery.collisions import Collisions
from ringgossip.folders.rules.delivery.dirty_slots import DirtySlots
from ringgossip.folders.rules.delivery.links import link_would_run_ahead, may_link, stays_a_link
from ringgossip.folders.rules.delivery.order import DeliveryOrder
from ringgossip.folders.rules.delivery.parts import ListingOf, PlannerParts, Swap
from ringgossip.folders.rules.delivery.pointers import PointerDeliveries
from ringgossip.folders.rules.delivery.renames import Renames
from ringgossip.folders.rules.delivery.sidecars import SidecarDeliveries
from ringgossip.kinds import KINDS
from ringgossip.protocol.catalog.delivered import UNVERIFIED, DeliveredPath, Entries
from ringgossip.protocol.catalog.pointer_rules import first_usable
from ringgossip.protocol.catalog.version_choice import Slot, WhenMissing
from ringgossip.protocol.peer.queries import Queries
from ringgossip.protocol.requests.answers import VersionsRequest, WaitRequest

_FETCH_SECONDS: Final = 10.0  # the timeout of a request for an earlier version


class PutVersion(NamedTuple):
    """The decision to put a version at a slot's path, unless it is there."""

    record: Record
    bundle: Record | None  # its sidecars
    link: bool  # a symlink to the replica, instead of a copy
    not_before: float  # Until then, its sidecars may still arrive.
    swap: Swap  # the files of its save to deliver in the same batch
    is_final: bool = False  # A link must not follow the artifact's next version.


def identity(rule: DeliverRule) -> str:
    """Return a key for a rule, made of the settings that decide which files it needs.

    If the user changes one of these, the rule is treated as a new one: see `Planner.began`.
    """
    return json.dumps([rule.kind, rule.match, rule.links])


class Planner:
    """The decisions for one folder, for all rules that name it."""

    def __init__(
        self,
        query: Queries,
        parts: PlannerParts,
        all_: Callable[[], Iterable[Planner]],
        wake: Callable[[], None] = lambda: None,
        listing_of: ListingOf = lambda _: None,
    ) -> None:
        """Start without rules or entries, which the driver sets.

        `all_` returns the planners of this peer: a pointer and its target may be in different folders.
        `wake` notifies the driver of a dirty slot. `listing_of` returns the files in a folder's replica.
        """
        self.query = query
        self._all = all_
        self._wake = wake
        self.listing_of = listing_of
        self._scored = parts.scored_folders(query, listing_of, self.entry)
        self._collisions = Collisions(query, self.entry)
        self._twins = parts.twins(query, self.entry)
        self.replaced = parts.replaced(self)
        self.rules: Sequence[DeliverRule] = ()
        self.shared_kinds: Container[str] = ()  # those that this node publishes from this very folder
        self.began: dict[str, float] = {}  # the Unix time at which each rule first applied, by `identity`
        self.entries = Entries()
        self.dirty = DirtySlots()
        self.notes: dict[str, str] = {}  # path -> a warning about what it holds
        # Path -> a version that needed no delivery, because the user's own file has that content.
        self.users: dict[str, Record] = {}
        # With `dedupe`: slot -> the roots of other authors' versions whose data its file includes.
        self.prefixes: dict[Slot, list[str]] = {}
        self.held: set[Slot] = set()  # slots that keep an earlier version, for a pointer or a torn save
        self.may_have_older: dict[Slot, None] = {}  # slots for which `take_searches` asks other nodes
        self._pointers: PointerDeliveries = PointerDeliveries(
            self, lambda: (other._pointers for other in all_())
        )
        self._saves = parts.saves(self)
        self.inbox = parts.inbox(self)
        self._order = DeliveryOrder(self)
        self._sidecars = SidecarDeliveries(self)
        self._renames: Renames = Renames(self, lambda: (other._renames for other in all_()))
        # Slot with several authors -> (their versions, the latest fetchable one), as of its last check.
        self._contested: dict[Slot, tuple[list[Record], Record | None]] = {}
        self._living: dict[str, bool] = {}  # whether each of those authors was alive at the last check

    # --- queries ----------------------------------------------------------------------------------

    def rule_for(self, name: Slot | ArtifactKey) -> DeliverRule | None:
        """Return the first rule that matches a name or, for a folder like `best-0.9/`, a file inside it."""
        if is_batch(name.name) or is_tree_part(name.name):
            return None  # `queues/` and `trees/` deliver what is in these.
        by_name = (rule for rule in self.rules if rule.matches(name.kind, name.name))
        by_content = (rule for rule in self.rules if self._scored.matches(rule, name))
        return next(by_name, None) or next(by_content, None)

    def is_excluded(self, key: ArtifactKey) -> bool:
        """Return whether a rule here has a name in its `exclude`, and no folder of this peer gets it."""
        is_named = any(rule.excludes(key.kind, key.name) for rule in self.rules)
        return is_named and not any(planner.rule_for(key) for planner in self._all())

    def needs_listing(self, record: Record) -> bool:
        """Return whether a folder like `best-0.9/` must be downloaded to see if a rule matches its files."""
        if not record.is_folder or self.query.holds(record) or self.rule_for(record.key):
            return False
        return any(rule.may_match_inside(record.kind, record.name) for rule in self.rules)

    def slot_of(self, key: ArtifactKey) -> Slot | None:
        """Return the slot in which an artifact is delivered here; None if no rule matches."""
        rule = self.rule_for(key)
        return None if rule is None else self.slot_under(rule, key)

    def slot_under(self, rule: DeliverRule, key: ArtifactKey) -> Slot:
        """Return the slot that a rule gives to an artifact."""
        return self._twins.slot_of(key, partial(self._own_slot, rule))

    def _own_slot(self, rule: DeliverRule, key: ArtifactKey) -> Slot:
        """Like `slot_under`, as if the artifact had no twin.

        A trainer with `--by-node`, for its rollouts, is restored, and delivers to the folder that it mirrors.
        Its own model must return to where its program wrote it, not to a subfolder.
        """
        if key.kind == "games":
            return self.replaced.slot_of(rule, key)
        slot = Slot.of(key, rule.by_node)
        if rule.separates_workers:
            return self._collisions.slot_of(slot, key.origin, is_shared=key.kind in self.shared_kinds)
        is_own = slot.origin == self.query.name and key.kind in self.shared_kinds
        if is_own and slot.path not in self.entries:  # What was once delivered to the subfolder stays there.
            return slot._replace(is_at_top=not KINDS[key.kind].has_games)
        return slot

    def is_in_use(self, slot: Slot) -> bool:
        """Return False if a reload, or another worker's file of its name, has put an end to a slot."""
        rule = self.rule_for(slot)
        if rule is None:
            return False
        if not rule.separates_workers and not slot.origin:
            return not rule.is_by_node
        if not rule.separates_workers and slot.kind != "games":
            return rule.is_by_node and self.slot_under(rule, slot.key).origin == slot.origin
        if slot.origin:
            return self.slot_under(rule, slot.key) == slot
        slots = self._slots_of_name(slot)
        return not slots or slot in slots

    def _slots_of_name(self, slot: Slot) -> list[Slot | None]:
        listed = self.query.versions_by_author(slot._replace(origin="", is_at_top=False))
        return [self.slot_of(record.key) for record in listed]

    def expected_slot(self, key: ArtifactKey) -> Slot | None:
        """Like `slot_of`, but also for a folder that a rule may match once its list of files has arrived."""
        undecided = (rule for rule in self.rules if self._scored.is_undecided(rule, key))
        rule = self.rule_for(key) or next(undecided, None)
        return None if rule is None else self.slot_under(rule, key)

    def entry(self, slot: Slot) -> DeliveredPath | None:
        """Return the entry of a slot's path; None if it has none, or holds a sidecar or another artifact."""
        entry = self.entries.get(slot.path)
        return entry if entry is not None and entry.is_of(slot.kind, slot.name) else None

    def has(self, slot: Slot, root: str) -> bool:
        """Return whether a slot has received a content. `root` is its hash in hex, or the start of that.

        That is also true if the user's own file has that content, if a program has taken it from the inbox,
        or if the delivered file includes it, as a log includes a shorter copy of itself (`prefixes`).
        """
        entry = self.entry(slot)
        own = self.users.get(slot.path)
        roots = [own.root.hex()] if own is not None and own.kind == slot.kind else []
        if entry is not None and not entry.is_away:
            latest = self.query.latest(entry.key.kind, entry.key.name) if entry.taken else None
            roots += [
                *(entry.taken if latest is None else entry.taken_before(latest)),
                *entry.prefixes,
                # While a file is being replaced, its entry has no signature, and either content may be there.
                *(content.root for content in entry.contents if entry.signature),
            ]
        if roots:
            roots += self.prefixes.get(slot, ())
        return any(known.startswith(root) for known in roots)

    def has_like(self, slot: Slot) -> bool:
        """Return whether a slot, or one whose path differs only in numbers or ids, holds a delivery."""
        pattern = pattern_of(slot.path)
        delivered = (
            path for path, entry in list(self.entries.items()) if entry.contents and not entry.is_away
        )
        return pattern in map(pattern_of, delivered)

    def since(self, slot: Slot) -> float:
        """Return the Unix time at which a slot's rule first applied, also in an earlier run; else inf."""
        rule = self.rule_for(slot)
        return math.inf if rule is None else self.began.get(identity(rule), math.inf)

    def satisfies(self, slot: Slot, record: Record, exactly: bool) -> bool:
        """Return whether a slot got this version or, unless `exactly`, a later one.

        A checksum file that came as a sidecar is up to date whenever its model is.
        """
        if (model := self._sidecars.model_of_checksum(slot)) is not None:
            winner = self.query.winning_version(self.query.versions_by_author(model))
            return winner is None or self.satisfies(model, winner, exactly=False)
        if (present := self.users.get(slot.path) or self.entry(slot)) is None:
            return False
        if target_of(record) and is_older(present, record) and self._pointers.is_waiting(slot):
            # The pointer still waits. `has` would miss that for an empty marker file, whose versions all have
            # the same content.
            return False
        if not exactly and self.inbox.leaves_out(slot, record):
            return True
        # Files of a `live` kind grow, as databases and logs do. One author's does not replace another's.
        is_comparable = present.key == record.key or not KINDS[slot.kind].live
        if not exactly and is_comparable and is_older(record, present):
            return True
        return self.has(slot, record.root.hex())

    def stays_away(self, slot: Slot, record: Record) -> bool:
        """Return whether a program took a version from an inbox, or deleted it from a mirrored folder.

        The rest of a pruned checkpoint stays away from an inbox too.
        """
        if self.inbox.leaves_out(slot, record):
            return True
        entry = self.entry(slot)
        rule = self.rule_for(slot)
        if entry is None or rule is None:
            return False
        return (rule.once or entry.is_away) and (
            entry.was_taken(record) or self._was_taken_as_copy(entry, record)
        )

    def _was_taken_as_copy(self, entry: DeliveredPath, link: Record) -> bool:
        """Return whether a program took the file behind a symlink, under the link's name.

        An author sends a copy until it sends the link's target too, and so did 0.12.0.
        """
        if not entry.taken or not link_text(link):
            return False
        target = self.query.record(link.key._replace(name=named_path(link)))
        return target is not None and target.root.hex() in entry.taken

    def is_withheld(self, slot: Slot, now: float) -> bool:
        """Return whether a slot will stay empty, as when other files of its checkpoint cannot be fetched."""
        return self._saves.is_withheld(slot, now) or self.replaced.is_skipped(slot)

    def is_there(self, target: Target) -> bool:
        """Return whether a pointer to this target may be delivered here."""
        return self.query.is_target_there(self, self._all(), target)

    # --- inputs -----------------------------------------------------------------------------------

    def mark(self, slot: Slot | None) -> None:
        """Note that an artifact has changed, and schedule a check of its slot, if there is one."""
        self._saves.changed()
        if slot is not None:
            self.schedule(slot)
            self._saves.marked(slot)
            self._order.marked(slot)

    def mark_artifact(self, key: ArtifactKey) -> None:
        """Like `mark`, for the slot of an artifact.

        A download may show that `best-0.9/` has no file that a rule matches, and so has no slot. The rest of
        its save, and pointers, may have waited for it, so they are scheduled instead.
        """
        self.mark(slot := self.slot_of(key))
        record = self.query.visible(key) if self.dirty.has_backlog() else None
        if slot is not None and record is not None and not self.query.is_unlisted(key):
            self.dirty.favour(slot, record.attrs.saved_at)
        if key.kind == "games":
            for leftover in self.replaced.leftovers(key):
                self.schedule(leftover)
            for twin in self._twins.of(key) if key.origin == self.query.name else ():
                for leftover in self.replaced.leftovers(twin.key):
                    self.schedule(leftover)
                if (rule := self.rule_for(twin.key)) is not None:
                    self.schedule(self._own_slot(rule, twin.key))  # Its delivery may be under way.
        if slot is not None:
            return
        self._renames.note_if_excluded(key)
        for rule in self.rules:
            if rule.may_match_inside(key.kind, key.name):
                self._saves.schedule_dependants(self.slot_under(rule, key))
                self._pointers.schedule_all_waiting()

    def schedule(self, slot: Slot) -> None:
        """Schedule a check of a slot. Unlike `mark`, this does not imply that its artifact has changed."""
        self.dirty[slot] = None
        self._wake()

    def all_keys(self, left_out: Container[ArtifactKey] = ()) -> list[ArtifactKey]:
        """Return the artifacts to mark for a check of the whole folder, except those `left_out`.

        Withdrawn names follow the listed ones. If `step-100.pt` were removed before `step-200.pt` is
        delivered, a program could find neither. The delivered files are added, except sidecars, because
        `records` omits an expired record once it is archived, and its file may still have to be removed.
        """
        entries = (entry for entry in list(self.entries.values()) if entry.contents or entry.signature)
        others = (record for record in self.query.records() if record.key not in left_out)
        records = sorted(filter(self._needs_check, others), key=lambda record: record.withdrawn)
        keys = [record.key for record in records] + [entry.key for entry in entries if not entry.subject]
        return [key for key in dict.fromkeys(keys) if key not in left_out]

    def _needs_check(self, record: Record) -> bool:
        """Return False for games that are not here, and would be linked. Their arrival marks them.

        Most games of an old cluster are lost, or kept by other trainers. A folder of copies checks those too,
        because it may need them in spite of `keep:`.
        """
        query = self.query
        if not KINDS[record.kind].has_games or record.withdrawn or query.is_ours(record):
            return True
        if query.visible(record.key) or query.shared_copy(record.key):
            return True
        rule = self.rule_for(record.key)
        return rule is None or not may_link(rule, mirrored=False)

    def check_authors(self, now: float) -> None:
        """Schedule the checks that time or membership has made necessary.

        A slot with several authors is checked if one of them has come or gone, or if the latest fetchable
        version has changed. The slots that wait for the rest of a save are reconsidered too.
        """
        authors = {version.origin for versions, _ in self._contested.values() for version in versions}
        living = {author: self.query.is_living(author, now) for author in authors}
        changed = {author for author, _ in living.items() - self._living.items()}
        self._living = living
        self.replaced.schedule_waiting()
        for key in self._twins.take_changed():
            self.mark_artifact(key)
        self._saves.check_all(now)
        self._order.check_all(now)
        self.may_have_older |= dict.fromkeys(self._saves.take_searches(now))
        for slot, (versions, winner) in self._contested.items():
            if (
                any(version.origin in changed for version in versions)
                or self.query.winning_version(versions) != winner
            ):
                self.mark(slot)

    # --- one slot ---------------------------------------------------------------------------------

    def planning_swap(self) -> AbstractContextManager[None]:
        """Return a context in which `decide` stays with the saves that it has chosen."""
        return self._saves.frozen()

    def begin(self, slot: Slot) -> DeliverRule | None:
        """Take a dirty slot, and forget the results of its last check. Return its rule.

        Return None unless the slot `is_in_use`, or has a leftover.
        """
        del self.dirty[slot]
        self.held.discard(slot)
        self._contested.pop(slot, None)
        self.prefixes.pop(slot, None)
        self.notes.pop(slot.path, None)
        entry = self.entry(slot)
        if self.is_in_use(slot) or (slot.origin and entry and self.replaced.is_leftover(slot.path, entry)):
            return self.rule_for(slot)
        for other in self._slots_of_name(slot):
            self.mark(other)
        self._pointers.forget(slot)
        self._saves.forget(slot)
        return None

    def decide(
        self, slot: Slot, rule: DeliverRule, now: float, mirrored: bool = False
    ) -> PutVersion | WhenMissing:
        """Decide what to do at a slot's path, and note what the slot waits for.

        The catalog chooses a version. If the rest of its save is missing, an earlier one takes its place, or
        the path stays as it is. Missing sidecars delay it for a limited time. It is delivered as a link only
        if the rule allows that, and it need not change together with other files.

        `mirrored` says that this node also mirrors the folder. Without a version to put, the result is:

        - `LEAVE`: there is nothing to change.
        - `HELD`: the path would change, but a pointer names its file, or other files must come first.
        - `RENAMED`: the file stays until its content is here under its new name.
        - `REMOVE`: the driver deletes the file.
        - `LATER`: the driver tries again, for example because the first read of the bucket is under way.
        """
        decision = self._decide(slot, rule, now, mirrored)
        if isinstance(decision, PutVersion):
            if (hold := self._order.hold(slot, decision.record, now)) is not None:
                return hold
            if now < decision.not_before:
                return decision
        if decision is not WhenMissing.LATER:
            self._order.decided(slot, now)
        return decision

    def _decide(self, slot: Slot, rule: DeliverRule, now: float, mirrored: bool) -> PutVersion | WhenMissing:
        # A checksum file that came as a sidecar changes with its model, and not on its own.
        if self._sidecars.model_of_checksum(slot) is not None:
            self._saves.forget(slot)
            return WhenMissing.LEAVE
        entry = self.entry(slot)
        last_check = self._sidecars.take_last_check(slot, now)
        missed = self.inbox.choose(slot, now)
        if isinstance(missed, tuple):
            self._saves.forget(slot)
            bundle = self.query.sidecars(missed[0])[1]
            return PutVersion(missed[0], bundle, link=False, not_before=now, swap=missed[1])
        chosen = missed or self._choose(slot, rule, entry, now)
        if slot.kind == "games":
            chosen = self.replaced.amend(slot, entry, chosen)
        if (
            isinstance(chosen, Record)
            and entry is None
            and slot.origin
            and self._twins.is_in_doubt(chosen, now)
        ):
            chosen = WhenMissing.LATER
        if isinstance(chosen, Record) and rule.once and entry and self._was_taken_as_copy(entry, chosen):
            chosen = WhenMissing.LEAVE
        if chosen is WhenMissing.REMOVE and self.inbox.keeps(slot, entry):
            chosen = WhenMissing.LEAVE
        is_of_a_save = isinstance(chosen, Record) and self._saves.is_of_a_save(chosen, now)
        if not is_of_a_save:
            self._saves.forget(slot)
        if not isinstance(chosen, Record):
            # The file goes or is gone, so `has` must stop reporting that the user's own file is there.
            if chosen is WhenMissing.REMOVE or (entry and entry.is_away):
                self.users.pop(slot.path, None)
            return chosen
        record, swap = self._fit_to_save(slot, chosen, now) if is_of_a_save else (chosen, Swap())
        # Keep the path in `users` while the choice is the same. Otherwise `has` would miss the user's shard
        # or target during each check, and this slot and those that wait for it would wake each other forever.
        if self.users.get(slot.path) != record:
            self.users.pop(slot.path, None)
        if record is None:
            return WhenMissing.HELD
        bundle, not_before = self._sidecars.choose(slot, record, entry, last_check, now)
        # A link shows the next version once it is downloaded, even beside old sidecars or an outdated
        # pointer. So copy a file that has sidecars, is a pointer or a `latest`, or is named by one.
        latest = self._pointers.keep_for_latest(slot) if may_link(rule, mirrored) else None
        must_copy = (
            bundle or target_of(record) or named_path(record) or self._pointers.pointing_to(slot) or latest
        )
        links = may_link(rule, mirrored) and not (is_of_a_save and link_would_run_ahead(record))
        links = links or (mirrored and stays_a_link(self.query, record, rule))
        links = (
            links and not must_copy and not is_executable(record) and not self._leaves_out_files(rule, record)
        )
        is_final = record.kind == "games" and self.replaced.is_final(record)
        return PutVersion(record, bundle, links, not_before, swap, is_final)

    def _leaves_out_files(self, rule: DeliverRule, record: Record) -> bool:
        """Return whether a rule excludes a file of a folder, which a link to the replica would show."""
        if not record.is_folder or not rule.exclude:
            return False
        listing = self.listing_of(record)
        if listing is None:
            return True  # It is on a shared disk, and only the node that stored it has the listing.
        excluded = rule.excluded_inside(record.name)
        return any(excluded.has(entry.path) for entry in listing.published)

    def is_up_to_date(self, slot: Slot, now: float, mirrored: bool) -> bool:
        """Return whether a check of a slot would change nothing, provided that its path is as we left it.

        A trainer starts again with 200,000 links to the JSON Lines of finished jobs. Only such links are
        recognised. The check of a copy or of a database also refreshes what this process knows of its file.
        """
        entry = self.entry(slot)
        rule = self.rule_for(slot)
        if entry is None or rule is None or not entry.is_link or entry.is_away or entry.run_due:
            return False
        if self.entries.sidecars(slot.path):
            return False
        if rule.dedupes_games:
            return False  # The user's own files may have changed.
        if self.query.claimed_versions(entry.key)[1:] or self._has_several_authors(slot):
            return False  # A predecessor may be a leftover, and several authors may need a warning.
        if self.replaced.leftovers(entry.key):
            return False
        decision = self.decide(slot, rule, now, mirrored)
        if not isinstance(decision, PutVersion) or not decision.link or decision.swap.slots:
            return False
        record = decision.record
        is_delivered = (record.key, record.sequence, record.stamp) == (entry.key, entry.sequence, entry.stamp)
        return record.is_jsonl and is_delivered and entry.holds(record) and now >= decision.not_before

    def _has_several_authors(self, slot: Slot) -> bool:
        """Return whether several authors, perhaps this node among them, have a name for this one path."""
        return not slot.origin and len(self.query.named(slot.kind, slot.name)) > 1

    def _fit_to_save(self, slot: Slot, chosen: Record, now: float) -> tuple[Record | None, Swap]:
        """Return the version that fits the rest of its save, and the batch to deliver it in.

        The version is None if the slot must stay as it is. Also notes for `status` why the slot waits.
        """
        decision = self._saves.choose(slot, chosen, now)
        if decision.note:
            self.notes[slot.path] = decision.note
        if decision.is_torn:
            self.held.add(slot)
        return decision.record, decision.swap

    def _choose(
        self, slot: Slot, rule: DeliverRule, entry: DeliveredPath | None, now: float
    ) -> Record | WhenMissing:
        """Return the catalog's choice, amended by the pointers and renames in the delivery folders."""
        if entry is None:
            return self._pointers.choose(slot, rule, entry=None, pointers=[], now=now)
        # A pointer states a name and a root. `to_name` are the delivered pointers with this slot's name, and
        # `to_content` those of them whose root is at this path now.
        contents = [Target.of(slot.kind, slot.name, content.root).text for content in entry.contents]
        to_name = [] if entry.is_away else self._pointers.pointing_to(slot)
        to_content = [pointer for pointer in to_name if pointer.target in contents]
        chosen = self._pointers.choose(slot, rule, entry, to_content, now)
        if chosen is WhenMissing.HELD and not self.query.is_unlisted(entry.key):
            self.held.add(slot)
            pointer = to_content[0].key.name
            self.notes[slot.path] = f"keeps version {entry.sequence} until {pointer} names another"
        if chosen is WhenMissing.RENAMED:
            chosen = self._renames.decide(slot, entry)
        # A program opens the name that it reads in a pointer, even if another author's content is there now.
        # With `by_node`, each author has its own slot, so only the pointers to this content keep the file.
        pointers = to_content if slot.origin else to_name
        if chosen is WhenMissing.REMOVE and pointers and not entry.is_link:
            return WhenMissing.HELD
        if chosen is WhenMissing.REMOVE and self._is_expired_copy(entry):
            # `step-5/` has expired, but stays for as long as a `latest` file names it.
            latest = self._pointers.keep_for_latest(slot)
            chosen = chosen if latest is None else WhenMissing.HELD
        if chosen is WhenMissing.REMOVE and self._may_be_last_model(entry):
            return WhenMissing.LEAVE  # The driver's periodic check of delivered paths marks it again.
        if chosen is WhenMissing.REMOVE and not entry.is_link and self._saves.awaits_new_index(entry.key):
            return WhenMissing.LATER
        return chosen

    def _is_expired_copy(self, entry: DeliveredPath) -> bool:
        """Return whether a delivery that is due for removal is a copy whose name has merely expired.

        Only such a file can stay for a `latest`: not a link, nor one that a program here has deleted, nor one
        that its author has withdrawn.
        """
        record = self.query.record(entry.key)
        return not (entry.is_link or entry.is_away or record is None or record.withdrawn)

    def _may_be_last_model(self, entry: DeliveredPath) -> bool:
        """Return whether an expired model must stay, because it may be the only one in the folder.

        This node has lost its data folder with all replicas, and the delivered `step-100.pt` has expired
        meanwhile. Normally a delivery goes with its replica, which stays until a newer checkpoint is here.
        This one has no replica, so keep it until a listed model, other than an empty marker, is delivered.
        """
        # `UNVERIFIED` marks an entry that was rebuilt from the folder. Only models are `essential`.
        if entry.signature != UNVERIFIED or entry.is_link or not KINDS[entry.key.kind].essential:
            return False
        placed = (other for other in list(self.entries.values()) if other.signature not in (None, UNVERIFIED))
        keys = (other.key for other in placed if other.key.kind == entry.key.kind and not other.is_marker)
        return all(map(self.query.is_unlisted, keys))

    def placed(self, slot: Slot, record: Record) -> None:
        """Note that a `PutVersion` was carried out, or that the user's own file made it unnecessary."""
        self._sidecars.placed(slot)
        if (entry := self.entry(slot)) and entry.holds(record):
            self.users.pop(slot.path, None)
        else:
            self.users[slot.path] = record
        self._renames.placed(slot, record)

    def left_to_tree(self, slot: Slot, now: float) -> None:
        """Note that a tree's later file, or its copy for a symlink, stands in for a slot's version."""
        self._order.decided(slot, now)
        self._saves.forget(slot)
        if (record := self.query.winning_version_at(slot)) is not None:
            self.users[slot.path] = record

    def not_placed(self, slot: Slot) -> None:
        """Note that no file of the user's stands in for a version, as after a failed `PutVersion`."""
        self.prefixes.pop(slot, None)
        self.users.pop(slot.path, None)

    def checked(self, slot: Slot, before: DeliveredPath | None, now: float) -> None:
        """Finish the check of a slot, whose entry was `before` when the check began.

        Schedule the slots that depend on it. If several authors have different data for this one path, also
        warn of those whose file is not delivered.
        """
        self._pointers.checked(slot, before)
        after = self.entry(slot)
        if after is not None and (before is None or after.contents != before.contents):
            self._saves.placed(slot, after.key, now)
        self._sidecars.mark_checksums(slot, before)
        if (before and (before.key, before.began_at)) != (after and (after.key, after.began_at)):
            self._follow_other_file(before)
        if len(versions := self.query.versions_by_author(slot)) < 2:
            return
        self._contested[slot] = versions, self.query.winning_version(versions)
        present = self.users.get(slot.path) or self.entry(slot)
        lacking = {version.origin for version in versions if not self.has(slot, version.root.hex())}
        rule = self.rule_for(slot)
        # With `dedupe`, the user has said that several nodes export this name, and the latest is to count.
        if present is None or (rule is not None and rule.dedupe and not KINDS[slot.kind].live):
            return
        others = [
            author for author in self.query.authors_left_out(slot, present.key, now) if author in lacking
        ]
        if others:
            self.notes[slot.path] = (
                f"is from {present.key.origin}, and leaves out the file of {names_text(others)}: "
                "set `by_node: true` to get all"
            )

    def _follow_other_file(self, before: DeliveredPath | None) -> None:
        """Schedule the slots that a path affects when it gets its first file, or another, or loses it."""
        self.replaced.schedule_waiting()
        if before is None:
            return
        for twin in self.query.namesakes(before.key.kind, before.key.name):
            if twin.key != before.key and twin.root.hex() == before.root:
                self.mark(self.slot_of(twin.key))
        if before.key.kind == "games":
            self.mark(self.slot_of(before.key))

    # --- earlier versions -------------------------------------------------------------------------

    def take_searches(self) -> dict[Slot, VersionsRequest]:
        """Return the due requests for other nodes' lists of earlier versions, and clear `may_have_older`.

        A slot needs an earlier version if the newest sidecars are ahead of its file, if its newest save is
        torn, or if it is a pointer without its target. The driver passes each answer to `older_version`.
        """
        found = {}
        for slot in self.may_have_older:
            if (model := self._sidecars.version_without_bundle(slot)) is not None:
                bundle = bundle_key(model.key)
                found[slot] = VersionsRequest(bundle.kind, bundle.name, bundle.origin)
            elif self._saves.is_sought(slot) or self._pointers.may_have_earlier_version(slot):
                found[slot] = VersionsRequest(slot.kind, slot.name, slot.origin or None)
        self.may_have_older = {}
        return found

    def older_version(
        self, slot: Slot, found: Iterable[tuple[Record, object]], now: float
    ) -> WaitRequest | None:
        """Return a request to download the newest `found` version that fits the files here; else None.

        `found` answers a request of `take_searches`, with (version, its holders). For example, the newest
        `latest.txt` names a model that has not arrived, but an earlier version names the delivered model.
        """
        versions = [version for version, _ in found]
        if (model := self._sidecars.version_without_bundle(slot)) is not None:
            record = next((bundle for bundle in versions if belongs_to(bundle, model)), None)
        elif self._saves.is_sought(slot):
            # The newest save is torn. Take this file's version in the last whole one.
            record = self._saves.to_fetch(slot, now)
        else:
            entry = self.entry(slot)
            later = (version for version in versions if entry is None or is_older(entry, version))
            # A pointer: take its newest version whose target is delivered.
            record = first_usable(later, entry, self.is_there)
        if record is None:
            return None
        return WaitRequest(
            record.kind, record.name, record.origin, version=record.sequence, timeout=_FETCH_SECONDS
        )
