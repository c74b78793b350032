"""The author's side of `retention:`: put the terms into our records, and expire our names by count.

A rule with `newest: N` expires a name once N newer names that match are safe. Names are ordered by the
mtime of their source. A rule that is added later also reaches artifacts that were published without
terms, by an amendment; terms that a version already has change only with its next version.
"""

from dataclasses import replace
from fnmatch import fnmatchcase
from typing import Final

from ringgossip.config.settings import RetentionRule
from ringgossip.content.catalog import Catalog
from ringgossip.content.record import ArtifactKey, Life, Record
from ringgossip.content.sidecars import subject_of
from ringgossip.protocol.catalog.authorship import REPUBLICATION, Authorship
from ringgossip.protocol.core import NEVER, Draft, Out
from ringgossip.protocol.policy.rules import Rules
from ringgossip.protocol.replicas.placement import Placement

_DELAY: Final = 1.0  # seconds to wait, so that one pass handles many publications and receipts
_RETRY: Final = 30.0  # recheck delay, in case a record that we signed fails to persist
_BATCH: Final = 200  # records signed per pass


class RetentionRules:
    """The state machine that applies this node's `retention:` to its own artifacts."""

    def __init__(
        self, name: str, catalog: Catalog, rules: Rules, placement: Placement, authorship: Authorship
    ) -> None:
        self._name = name
        self._catalog = catalog
        self._rules = rules
        self._placement = placement
        self._authorship = authorship
        # Our listed artifacts, so that a pass skips the expired ones; None until a pass needs it.
        self._own: dict[ArtifactKey, None] | None = None
        self._due = NEVER

    def _matching(self, kind: str, name: str) -> list[RetentionRule]:
        if subject_of(name) != name:
            return []  # Sidecars get their terms from their file, and expire with it.
        name = name.removesuffix("/")
        return [
            rule
            for rule in self._rules.settings.retention
            if rule.kind == kind and fnmatchcase(name, rule.match.removesuffix("/"))
        ]

    def _terms(self, kind: str, name: str, life: Life) -> Life:
        """Fill in each term that has its default from the first rule that sets it."""
        for rule in self._matching(kind, name):
            if rule.versions is not None and life.versions == 1:
                life = life._replace(versions=rule.versions)
            if rule.seconds is not None and not life.lifetime:
                life = life._replace(lifetime=rule.seconds)
        return life

    def will_expire(self, key: ArtifactKey, life: Life) -> bool:
        """Return whether an artifact of ours with these terms can expire, by age or by count."""
        by_count = any(rule.newest is not None for rule in self._matching(key.kind, key.name))
        return not life.pinned and (by_count or self._terms(key.kind, key.name, life).lifetime > 0)

    def applied(self, draft: Draft) -> Draft:
        """Return a draft with our rules applied; terms that the publisher gave take precedence."""
        return replace(draft, life=self._terms(draft.kind, draft.name, draft.life))

    def changed(self, record: Record | None, now: float) -> None:
        """Schedule a pass after a record was admitted or copied; None: after the rules changed."""
        if record is not None:
            if record.origin != self._name:
                return
            if self._own is not None:
                self._own[record.key] = None
        if self._rules.settings.retention:
            self._due = min(self._due, now + _DELAY)

    def wake(self, now: float) -> Out:
        """Sign the amendments and expiries that the rules call for."""
        if now < self._due:
            return []
        self._due = NEVER
        if not self._authorship.ready:
            self._due = now + _DELAY
            return []
        listed = self._listed()
        expiring = self._beyond_count(listed)
        out: Out = []
        signed = 0
        for record in listed:
            terms = self._terms(record.kind, record.name, record.life)
            if record.key not in expiring and terms == record.life:
                continue
            self._due = min(self._due, now + _RETRY)
            if self._authorship.is_busy(record.key):
                continue  # A newer version is being persisted, and is evaluated separately.
            if record.key in expiring:
                out += self._authorship.withdraw(REPUBLICATION, record.key, now, expired=True)
            else:
                out += self._authorship.amend(REPUBLICATION, record, terms, now)
            signed += 1
            if signed == _BATCH:
                break
        return out

    def _listed(self) -> list[Record]:
        if self._own is None:
            self._own = {one.key: None for one in self._catalog.records() if one.origin == self._name}
        records = (self._catalog.get(key) for key in self._own)
        listed = [record for record in records if record is not None and not self._catalog.unlisted(record)]
        self._own = {record.key: None for record in listed}
        return listed

    def _beyond_count(self, listed: list[Record]) -> dict[ArtifactKey, None]:
        """Return the artifacts that a `newest: N` rule expires, because N newer ones are safely copied."""
        groups: dict[RetentionRule, list[Record]] = {}
        for record in listed:
            counting = [rule for rule in self._matching(record.kind, record.name) if rule.newest is not None]
            if counting and not record.life.pinned:
                groups.setdefault(counting[0], []).append(record)
        beyond: dict[ArtifactKey, None] = {}
        for rule, records in groups.items():
            safe = 0
            for record in sorted(records, key=_source_order, reverse=True):
                if safe == rule.newest:
                    beyond[record.key] = None
                else:
                    safe += self._placement.is_safe(record)
        return beyond

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return self._due


def _source_order(record: Record) -> tuple[int, int, int, str]:
    """Order by source mtime, then by publication; among equals `step-9` comes before `step-10`."""
    life = record.life
    return life.modified_ns, life.published_at, len(record.name), record.name
