"""The author's side of `retention:`: put the terms into our records, and expire names by count.

A rule with `newest: N` defines a series. It expires one of our checkpoints once N newer ones are safe, unless
a pointer names it. `content/counted.py` says which names are one checkpoint. With `authors: all`, the
rule also signs a cutoff that ends the older checkpoints of other authors (`content/cutoffs.py`).
Markers (`content/markers.py`) end with the checkpoints, and count only if the rule matches nothing else.

A rule that is added later also reaches artifacts that were published without terms, by an amendment. So does
raising or removing `seconds`. Other terms that a version already has change only with its next version.
No rule ends a name that has a version which was offloaded for good (`VersionAttributes.is_exempt`).
"""

from collections.abc import Iterable
from dataclasses import replace
from functools import partial
from posixpath import splitext
from typing import Final, NamedTuple

from ringgossip._base.passes import rest_after
from ringgossip._base.remainder_names import source_name
from ringgossip._base.tree_names import is_tree_part
from ringgossip.config.settings import RetentionRule
from ringgossip.content.batches import is_batch
from ringgossip.content.counted import (
    Checkpoint,
    checkpoint_folder,
    checkpoint_in,
    checkpoint_of,
    folders_of,
    has_weights,
    may_be_companion,
    usual_folder,
)
from ringgossip.content.extracts import is_extract
from ringgossip.content.markers import is_marker
from ringgossip.content.named_paths import named_path
from ringgossip.content.old_records import is_lifetime_from_rule
from ringgossip.content.order import Position, folders_above, mirror_series, numbers, position
from ringgossip.content.parts import BULK
from ringgossip.content.pointers import target_of
from ringgossip.content.record import (
    FROM_PUBLISHER,
    FROM_RULE,
    ArtifactKey,
    Record,
    VersionAttributes,
    series_id,
)
from ringgossip.content.sidecars import bundle_attrs, is_bundle, subject_of
from ringgossip.filters import fits, globs_of
from ringgossip.kinds import KINDS
from ringgossip.problems import Problem, problem
from ringgossip.protocol.catalog.authorship import ALONE, REPUBLICATION, Authorship
from ringgossip.protocol.catalog.rollback import rolled_back_series
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import NEVER, Draft, Out
from ringgossip.protocol.interfaces.retention import PositionRules, SeriesIndex

_DELAY: Final = 1.0  # seconds to wait, so that one pass handles many publications and receipts
_RETRY: Final = 30.0  # recheck delay, while a rule is stuck, or a signed record may fail to persist
_BATCH: Final = 200  # records signed per pass
_STUCK: Final = 60.0  # seconds until a rule that waits for safe copies is reported

_Files = list[Record]  # of one checkpoint, the largest first


class _Plan(NamedTuple):
    """What the rules call for."""

    terms: dict[ArtifactKey, VersionAttributes]  # that each of our listed records should have
    expiring: dict[ArtifactKey, int]  # the names to end, each with its series
    stuck: list[RetentionRule]  # the rules that keep too many names, because too few newer ones are safe


class RetentionRules:
    """The state machine that applies this node's `retention:` to its own artifacts."""

    def __init__(
        self, context: Context, *, series: SeriesIndex, positions: PositionRules, authorship: Authorship
    ) -> None:
        self._name = context.name
        self._catalog = context.catalog
        self._series = series
        self._positions = positions
        self._rules = context.rules
        self._flags = context.flags
        self._placement = context.placement
        self._authorship = authorship
        self._first_rules = context.rules.settings.retention
        self._started = context.started_at
        # Our listed artifacts, so that a pass skips the expired ones; None until a pass needs it.
        self._changed: dict[ArtifactKey, None] | None = None  # whose terms may be outdated; None for all
        self._own: dict[ArtifactKey, None] | None = None
        self._stuck: dict[RetentionRule, float] = {}  # rule -> since when too few of its names are safe
        self._due = NEVER

    # --- the terms of one artifact ----------------------------------------------------------------

    def _matching(self, kind: str, name: str) -> list[RetentionRule]:
        if subject_of(name) != name:
            return []  # Sidecars get their terms from their file, and expire with it.
        if is_tree_part(name):
            return []  # The files that a rule matches travel singly.
        is_remainder = KINDS[kind].rescues_games and source_name(name) != name
        if is_remainder or is_extract(ArtifactKey(kind, self._name, name)):
            return []  # It ends with its source, and must not displace a database from `newest`.
        name = name.removesuffix("/")
        return [
            rule for rule in self._rules.settings.retention if rule.kind == kind and fits(name, rule.match)
        ]

    def _counting(self, kind: str, name: str) -> RetentionRule | None:
        return next((rule for rule in self._matching(kind, name) if rule.newest is not None), None)

    def _terms(self, key: ArtifactKey, attrs: VersionAttributes) -> VersionAttributes:
        """Fill in each unset term from the first rule that sets it, and extend a rule's lifetime."""
        rules = self._matching(key.kind, key.name)
        if attrs.versions == 1 and not attrs.one_version:
            attrs = attrs._replace(versions=next((rule.versions for rule in rules if rule.versions), 1))
        seconds = next((rule.seconds for rule in rules if rule.seconds), 0)
        if seconds > attrs.lifetime and attrs.lifetime_from != FROM_PUBLISHER:
            attrs = attrs._replace(lifetime=seconds, lifetime_from=FROM_RULE)
        elif not seconds and self._is_from_rule(key, attrs):
            attrs = attrs._replace(lifetime=0, lifetime_from=0)
        rule = self._counting(key.kind, key.name)
        if rule is not None and rule.authors == "all" and not attrs.newest:
            attrs = attrs._replace(series=_series_of(rule), newest=rule.newest or 0)
        if KINDS[key.kind].has_games:
            attrs = attrs._replace(newest_files=0 if rule is None else rule.newest or 0)
        return attrs._replace(pinned=attrs.pinned or self._flags.is_pinned(key))

    def _is_from_rule(self, key: ArtifactKey, attrs: VersionAttributes) -> bool:
        """Return whether a lifetime came from a rule."""

        def has_rule_with(seconds: int) -> bool:
            rules = (rule for rule in self._first_rules if (rule.kind, rule.seconds) == (key.kind, seconds))
            is_sidecar = subject_of(key.name) != key.name
            return not is_sidecar and any(fits(key.name.removesuffix("/"), rule.match) for rule in rules)

        return is_lifetime_from_rule(attrs, has_rule_with)

    def _allows_undo(self, key: ArtifactKey, attrs: VersionAttributes) -> bool:
        """Return whether this is a model for which the user has not asked for exactly one version."""
        by_rule = next((rule.versions for rule in self._matching(key.kind, key.name) if rule.versions), None)
        return KINDS[key.kind].has_checkpoints and not attrs.one_version and by_rule != 1

    def _allows_history(self, key: ArtifactKey, attrs: VersionAttributes) -> bool:
        """Return whether a name's kind has a history, and the user has not chosen its number of versions."""
        is_chosen = attrs.one_version or any(rule.versions for rule in self._matching(key.kind, key.name))
        return KINDS[key.kind].has_history and not is_chosen

    def will_expire(self, key: ArtifactKey, attrs: VersionAttributes) -> bool:
        """Return whether an artifact of ours with these terms can expire, by age or by count."""
        if attrs.is_exempt and not attrs.series:
            return False
        terms = self._terms(key, attrs)
        # A removed rule's lifetime holds on other nodes until we have signed the amendment.
        by_age = terms.lifetime or attrs.lifetime
        return not terms.pinned and bool(self._counting(key.kind, key.name) or terms.newest or by_age)

    def applied(self, draft: Draft) -> Draft:
        """Return a new version with our rules applied; terms that the publisher gave take precedence."""
        if is_batch(draft.name):  # Only receipts end it. With this series, an inbox can do that for us.
            return replace(draft, attrs=draft.attrs._replace(series=mirror_series(draft.kind, draft.name)))
        key = ArtifactKey(draft.kind, self._name, draft.name)
        is_given = draft.attrs.lifetime and not draft.attrs.lifetime_from
        attrs = draft.attrs._replace(lifetime_from=FROM_PUBLISHER) if is_given else draft.attrs
        attrs = self._terms(key, attrs)
        rule = self._counting(key.kind, key.name)
        if rule is not None and attrs.series in (0, mirror_series(key.kind, key.name)):
            attrs = attrs._replace(series=_series_of(rule))
        if not attrs.position and subject_of(key.name) == key.name:
            attrs = attrs._replace(position=self._positions.assign(draft, attrs))
        subject_key = key._replace(name=subject_of(key.name))
        subject = self._catalog.get(subject_key)
        # A name that a folder has shared keeps its history, also if a command publishes the next version.
        subject_has_history = subject is not None and subject.attrs.history_from
        is_shared = bool(attrs.undoable or attrs.history_from or subject_has_history)
        attrs = attrs._replace(history_from=int(is_shared and self._allows_history(subject_key, attrs)))
        if subject is None or subject.key == key:
            attrs = attrs._replace(undoable=attrs.undoable and self._allows_undo(key, attrs))
        elif subject.series:
            attrs = bundle_attrs(attrs, subject.attrs)
        else:
            attrs = attrs._replace(undoable=subject.attrs.undoable)
        return replace(draft, attrs=attrs)

    # --- passes -----------------------------------------------------------------------------------

    def schedule_pass(self, record: Record | None, now: float) -> None:
        """Schedule a pass after a record was admitted or copied; None: after the rules changed."""
        if record is not None and record.origin == self._name and self._own is not None:
            self._own[record.key] = None
        if record is None or self._concerns_rules(record):
            if record is None:
                self._changed = None
            elif self._changed is not None and record.origin == self._name:
                self._changed[record.key] = None
            self._due = min(self._due, now + _DELAY)

    def on_record_archived(self, key: ArtifactKey) -> None:
        """Forget a name that has ended."""
        if self._own is not None:
            self._own.pop(key, None)

    def _concerns_rules(self, record: Record) -> bool:
        if record.origin != self._name and not (record.series or target_of(record) or named_path(record)):
            return False
        # Without rules, a pass still takes back the lifetime that a removed rule gave.
        return bool(self._rules.settings.retention) or record.attrs.lifetime_from == FROM_RULE

    def wake(self, now: float) -> Out:
        """Sign the amendments and expiries that the rules call for."""
        if now < self._due:
            return []
        self._due = NEVER
        if not self.knows_own_records(now):
            self._due = now + _DELAY
            return []
        listed = [record for record in self._to_judge() if not is_batch(record.name)]
        plan = self._plan(listed)
        self._stuck = {rule: self._stuck.get(rule, now) for rule in plan.stuck}
        if plan.stuck:
            self._due = now + _RETRY  # Copies also become safe without a receipt, when a drained node stays.
        self._changed = {record.key: None for record in listed if plan.terms[record.key] != record.attrs}
        return self._sign(listed, plan, now)

    def _to_judge(self) -> list[Record]:
        """Return our listed records. Of very many, leave out the unchanged ones without a `newest` rule."""
        if self._own is None or self._changed is None or not rest_after(len(self._own)):
            return self._listed()
        kinds = {rule.kind for rule in self._rules.settings.retention if rule.newest is not None}
        counted = (key for key in self._own if key.kind in kinds) if kinds else ()
        records = filter(None, map(self._catalog.get, dict.fromkeys(counted) | self._changed))
        return [record for record in records if not self._catalog.unlisted(record)]

    def _plan(self, listed: list[Record]) -> _Plan:
        plan = _Plan(terms={}, expiring={}, stuck=[])
        for record in listed:
            terms = self._terms(record.key, record.attrs)
            plan.terms[record.key] = terms.without_expiry() if record.attrs.is_exempt else terms
        for rule, records in self._groups(listed).items():
            count = self._count(rule)
            checkpoints = _checkpoints(rule, records)
            staying, beyond = self._split(_counted(checkpoints), count)
            named = self._named(rule)
            plan.expiring.update(_expiring(rule, beyond, named))
            if len(staying) >= count:
                kept = (
                    record for record in listed if record.key not in plan.expiring and _fits(rule, record)
                )
                plan.expiring.update(_expiring(rule, _outdated_markers(checkpoints, staying, kept), named))
            if len(staying) > count:
                plan.stuck.append(rule)
            if (found := self._cutoff(rule, staying, count)) is not None:
                carrier, cutoff = found
                plan.terms[carrier] = plan.terms[carrier]._replace(cutoff=cutoff, cutoff_count=count)
        return plan

    def _sign(self, listed: list[Record], plan: _Plan, now: float) -> Out:
        """Sign one batch of the records that differ from the plan."""
        out: Out = []
        signed = 0
        for record in listed:
            attrs = plan.terms[record.key]
            if record.key not in plan.expiring and attrs == record.attrs:
                continue
            self._due = min(self._due, now + _RETRY)
            if self._authorship.is_busy(record.key):
                continue  # A newer version is being persisted, and is evaluated separately.
            if record.key in plan.expiring:
                expiry = VersionAttributes(expired=True, series=plan.expiring[record.key])
                out += self._authorship.withdraw(REPUBLICATION, record.key, now, expiry)
            else:
                at = max(1, position(record)[0]) if attrs.newest else attrs.position
                out += self._authorship.amend(REPUBLICATION, record, attrs._replace(position=at), now)
            signed += 1
            if signed == _BATCH:
                break
        return out

    def expire(self, record: Record, attrs: VersionAttributes, now: float) -> Out:
        """End a name for a mirror, which asks again for as long as the name is listed."""
        is_current = self._catalog.get(record.key) == record and not self._authorship.is_busy(record.key)
        if not (is_current and self.knows_own_records(now)):
            return []
        is_by_mirror = bool(attrs.series) or attrs.renamed  # The command `expire` gives no series.
        if record.origin != self._name:
            restored = attrs.partners if attrs.series == rolled_back_series(record.kind, record.name) else b""
            return self._authorship.cut_off(record, now, keeps_history=is_by_mirror, restored=restored)
        is_guess = is_by_mirror and not attrs.renamed
        has_history = is_by_mirror and self._allows_history(record.key, record.attrs)
        is_undoable = is_guess and self._allows_undo(record.key, record.attrs)
        attrs = attrs._replace(history_from=int(has_history), undoable=is_undoable)
        return self._authorship.withdraw(REPUBLICATION, record.key, now, attrs)

    def knows_own_records(self, now: float) -> bool:
        """After a restore, our records are outdated until the first exchange."""
        return self._authorship.ready and (
            self._authorship.is_past_first_exchange or now >= self._started + ALONE
        )

    def _listed(self) -> list[Record]:
        if self._own is None:
            self._own = {record.key: None for record in self._catalog.authored(self._name).values()}
        records = (self._catalog.get(key) for key in self._own)
        listed = [record for record in records if record is not None and not self._catalog.unlisted(record)]
        self._own = {record.key: None for record in listed}
        return listed

    def _groups(self, listed: list[Record]) -> dict[RetentionRule, list[Record]]:
        """Return the records that each `newest` rule counts."""
        groups: dict[RetentionRule, list[Record]] = {}
        for record in listed:
            rule = None if record.attrs.is_exempt else self._counting(record.kind, record.name)
            if rule is not None and not record.attrs.pinned and not self._flags.is_pinned(record.key):
                groups.setdefault(rule, []).append(record)
        return groups

    def _others(self, rule: RetentionRule) -> list[Record]:
        """Return the other authors' records that our cutoff could end."""
        members = self._series.members(rule.kind, _series_of(rule)) if rule.authors == "all" else []
        return [
            record
            for record in members
            if record.origin != self._name and not record.attrs.pinned and not is_bundle(record)
            if self._authorship.may_publish(record.kind, record.name)
        ]

    def _count(self, rule: RetentionRule) -> int:
        """Return how many names stay. We keep as many as others consented to, until theirs have ended."""
        return max([rule.newest or 0, *(record.attrs.newest for record in self._others(rule))])

    def _named(self, rule: RetentionRule) -> set[str]:
        """Return the checkpoints, or folders of them, that a pointer outside them names."""
        targets = self._series.pointers().items()
        paths = {key: target.name for key, target in targets if target.kind == rule.kind}
        paths |= self._series.named_paths(rule.kind)
        pairs = ((key.name, _checkpoint_of(rule, path)) for key, path in paths.items())
        return {checkpoint for pointer, checkpoint in pairs if not pointer.startswith(f"{checkpoint}/")}

    def _split(self, ordered: list[_Files], count: int) -> tuple[list[_Files], list[_Files]]:
        """Return those of our checkpoints that stay, and those that `count` newer, safe ones make expire."""
        ordered = _finished(ordered)
        safe = 0
        for index, files in enumerate(ordered):
            if safe == count:
                return ordered[:index], ordered[index:]
            safe += all(map(self._placement.is_safe, files))
        return ordered, []

    def _cutoff(
        self, rule: RetentionRule, staying: list[_Files], count: int
    ) -> tuple[ArtifactKey, int] | None:
        """Return a cutoff that ends another author's checkpoint, and our record that is to carry it."""
        others = _checkpoints(rule, self._others(rule))
        if not others:
            return None
        own = [files for files in staying if files[0].series == _series_of(rule) and files[0].attrs.newest]
        safe = self._newest_safe(rule, _counted(own + others), count)
        if len(safe) < count:
            return None
        carrier = safe[0][0]
        named = self._named(rule)
        cutoff = min(_position(files)[0] for files in safe)
        # A cutoff ends all below it, so it must stop at a pointer's target and between two checkpoints.
        for files in sorted(others, key=lambda files: max(map(position, files)), reverse=True):
            if max(map(position, files))[0] >= cutoff or _is_named(files, named):
                cutoff = min(cutoff, *(record.attrs.position for record in files))
        is_news = any(_position(files)[0] < cutoff for files in others) and cutoff >= carrier.attrs.cutoff
        return (carrier.key, cutoff) if is_news else None

    def _newest_safe(self, rule: RetentionRule, checkpoints: list[_Files], count: int) -> list[_Files]:
        """Return up to `count` safe checkpoints with distinct names, from our newest safe one downwards."""
        safe: dict[str, _Files] = {}
        for files in _finished(sorted(checkpoints, key=_position, reverse=True)):
            if len(safe) == count:
                break
            if not safe and files[0].origin != self._name:
                continue  # Those above ours are for their own authors to count.
            if files[0].attrs.preexisting:
                continue  # It may be a leftover.
            if all(map(self._placement.is_safe, files)):
                safe.setdefault(_checkpoint_of(rule, files[0].name), files)
        return list(safe.values())

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return self._due

    # --- reporting --------------------------------------------------------------------------------

    def is_beyond_count(self, record: Record) -> bool:
        """Return whether one of our records is older than the names that its rule keeps."""
        rule = self._counting(record.kind, record.name) if record.series else None
        attrs = record.attrs
        # Spare the scan for a file that was just written, and while there are too few names.
        if rule is None or attrs.pinned or attrs.published_at < attrs.saved_at + 1000 * _DELAY:
            return False
        if self._own is not None and len(self._own) <= (rule.newest or 0):
            return False
        ordered = _counted(_checkpoints(rule, self._groups(self._listed()).get(rule, [])))
        return any(record in files for files in ordered[self._count(rule) :])

    def problems(self, now: float) -> list[Problem]:
        """Return a problem for each rule that cannot act."""
        return [
            problem(
                "newest_blocked",
                f"`newest: {rule.newest}` cannot expire older {rule.kind} that match "
                f"{' or '.join(globs_of(rule.match))}: too few of the newer ones are safe",
                "they need a copy on one lasting node or on two others; restart drained peers that stay",
            )
            for rule, since in self._stuck.items()
            if now >= since + _STUCK and rule in self._rules.settings.retention
        ]


def _series_of(rule: RetentionRule) -> int:
    """Return the id of a rule's series. Authors may list the same patterns in any order."""
    return series_id(rule.kind, "\n".join(sorted(glob.removesuffix("/") for glob in globs_of(rule.match))))


def _checkpoint_of(rule: RetentionRule, name: str) -> str:
    """Return a name's checkpoint folder, by a pattern such as `epoch-*` or by its own name; else the name."""
    globs = [glob.removesuffix("/*") for glob in globs_of(rule.match)]
    patterns = tuple(glob for glob in globs if "*" in (last := glob.rpartition("/")[2]) and last != "*")
    for folder in (name[:end] for end, letter in enumerate(name) if letter == "/"):
        if fits(folder, patterns):
            return checkpoint_in(folder, name)
    # `*.pth` counts files or saves, even in `round-1/`, which may be a whole run.
    selects_files = all(splitext(glob)[1] for glob in globs)
    counts_checkpoints = KINDS[rule.kind].has_checkpoints and not selects_files
    folder = checkpoint_folder(name) if counts_checkpoints else usual_folder(name)
    return (folder or name).removesuffix("/")


def _folder_of(rule: RetentionRule, name: str) -> str:
    path = _checkpoint_of(rule, name)
    return "" if path == name.removesuffix("/") else path


def _checkpoints(rule: RetentionRule, records: list[Record]) -> list[_Files]:
    """Group records into checkpoints, the newest first. Companions of other files are left out."""
    with_weights = {folder for record in filter(has_weights, records) for folder in folders_of(record.name)}
    found: dict[tuple[str, Checkpoint], _Files] = {}
    for record in sorted(records, key=lambda record: (-record.size, record.name)):
        folder = _folder_of(rule, record.name)
        if not folder and may_be_companion(record) and folders_of(record.name)[-1] in with_weights:
            continue
        if KINDS[rule.kind].has_checkpoints:
            checkpoint = checkpoint_of(record, partial(_folder_of, rule))
        else:
            checkpoint = Checkpoint(path=folder or record.name)
        found.setdefault((record.origin, checkpoint), []).append(record)
    return sorted(found.values(), key=_position, reverse=True)


def _expiring(rule: RetentionRule, checkpoints: list[_Files], named: set[str]) -> dict[ArtifactKey, int]:
    """Return the entries of `_Plan.expiring` for those of these checkpoints that no pointer names."""
    unnamed = (files for files in checkpoints if not _is_named(files, named))
    return dict.fromkeys((record.key for files in unnamed for record in files), _series_of(rule))


def _is_named(files: _Files, named: set[str]) -> bool:
    paths = (path for record in files for path in (*folders_above(record.name), record.name))
    return any(path.removesuffix("/") in named for path in paths)


def _fits(rule: RetentionRule, record: Record) -> bool:
    return record.kind == rule.kind and fits(record.name, rule.match) and not is_bundle(record)


def _counted(checkpoints: list[_Files]) -> list[_Files]:
    """Leave out the markers, unless the rule is one for markers, such as `*.done`."""
    return [files for files in checkpoints if not is_marker(files[0])] or checkpoints


def _outdated_markers(
    checkpoints: list[_Files], staying: list[_Files], kept: Iterable[Record]
) -> list[_Files]:
    """Return the markers that are older than the newest checkpoints, and belong to none that is `kept`.

    Only their numbers show that: `step-5.started` is older than `step-5.pt`, and a pin or a pointer may keep
    an old step. A marker with `after:` is itself such a pointer, so it must end before its checkpoint can.
    """
    markers = [
        files for files in checkpoints if is_marker(files[0]) and _position(files) < _position(staying[-1])
    ]
    if not markers:
        return []
    newest_steps = {numbers(files[0].name) for files in staying} - {()}
    kept_steps = {numbers(record.name) for record in kept if not is_marker(record)} - {()}
    return [
        files
        for files in markers
        if numbers(files[0].name) not in (newest_steps if target_of(files[0]) else kept_steps)
    ]


def _position(files: _Files) -> Position:
    return position(files[0])


def _finished(ordered: list[_Files]) -> list[_Files]:
    """Leave out the newest checkpoint while it has fewer files and bytes than the one before it."""
    sizes = [sum(record.size for record in files) for files in ordered[:2]]
    is_partial = len(ordered) > 1 and len(ordered[0]) < len(ordered[1]) and sizes[0] < BULK * sizes[1]
    return ordered[1:] if is_partial else ordered
