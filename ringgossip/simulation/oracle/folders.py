"""What programs find in a machine's `deliver:` folder: inboxes, pointers, flat paths and logs."""

import math
from collections.abc import Iterable, Iterator, Sequence

from ringgossip.config.settings import DeliverRule
from ringgossip.content.pointers import Target, target_of
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.kinds import KINDS
from ringgossip.simulation.oracle.safety import Oracle, Violation, label

_GUARANTEE = "folders_right"
Path = tuple[str, str, str]  # (kind, author or nothing, name)


def _content(record: Record) -> Target:
    return Target.of(record.kind, record.name, record.root.hex())


def _is_same(one: Record, other: Record) -> bool:
    return (one.root, target_of(one)) == (other.root, target_of(other))


class Folder:
    """Judges the deliveries on one machine."""

    def __init__(self, oracle: Oracle, name: str, rules: Sequence[DeliverRule]) -> None:
        self._oracle = oracle
        self._ledger = oracle.ledger
        self.machine = name
        self._rules = rules
        self.began_at = math.inf  # Unix seconds; `keep:` may withhold names from before
        self.was_limited = False  # by `keep:` or rights, at any time
        self.last: dict[Path, Record] = {}  # what each path holds or, in an inbox, held last
        self._taken: dict[Path, list[Record]] = {}  # what programs took from an inbox
        self._present: dict[Path, Record] = {}

    def present(self) -> Iterable[Record]:
        """Return the versions that are in the folder."""
        return self._present.values()

    def rule(self, kind: str, name: str) -> DeliverRule | None:
        """Return the rule that delivers a name."""
        return next((rule for rule in self._rules if rule.matches(kind, name)), None)

    def _path(self, key: ArtifactKey) -> Path:
        rule = self.rule(key.kind, key.name)
        return key.kind, key.origin if rule is not None and rule.is_by_node else "", key.name

    def _violation(self, fault: str, record: Record) -> Violation:
        return Violation(_GUARANTEE, fault, f"{label(record)} on {self.machine}")

    def _lacks_target(self, pointer: Record, *, forgets: bool = False) -> bool:
        """With `forgets`, a target that was taken from an inbox counts only until it may have ended."""
        target = target_of(pointer)
        if target is None or self.rule(target.kind, target.name) is None:
            return False
        taken = (one for records in self._taken.values() for one in records)
        taken = (one for one in taken if not (forgets and self._ledger.may_be_ended(one)))
        return target not in map(_content, (*self._present.values(), *taken))

    def _is_named(self, record: Record) -> bool:
        return _content(record) in map(target_of, self._present.values())

    def _overtakes_pointer(self, before: Record, record: Record) -> bool:
        """Return whether new content replaces the target of a pointer that no author has touched since."""
        ledger = self._ledger
        if before.key != record.key or before.root == record.root or "rollback_of" in record.metadata:
            return False
        return not ledger.may_be_ended(before) and any(
            target_of(one) == _content(before)
            and not ledger.may_be_ended(one)
            and [next(reversed(its)) for key, its in ledger.signed.items() if key.name == one.name] == [one]
            for one in self._present.values()
        )

    # --- each change ------------------------------------------------------------------------------

    def placed(self, record: Record, root: bytes) -> None:
        """Judge a delivery, after which the path has the content `root`."""
        path, ledger = self._path(record.key), self._ledger
        if root != record.root:
            raise self._violation("a log is not what its author wrote", record)
        taken = self._taken.get(path, ())
        if "rollback_of" in record.metadata:  # It brings an earlier content once more.
            taken = [one for one in taken if one.attrs.modified_ns == record.attrs.modified_ns]
        if any(_is_same(one, record) and not ledger.may_be_ended(one) for one in taken):
            raise self._violation("an inbox got the same content twice", record)
        if self._lacks_target(record):
            raise self._violation("a pointer came before its target", record)
        before = self._present.get(path)
        if before is not None and self._overtakes_pointer(before, record):
            raise self._violation("a target changed beside its old pointer", record)
        if before is not None and KINDS[record.kind].live and not ledger.may_be_ended(before):
            author = self._oracle.machines.get(before.origin)
            is_living = author is not None and author.running and self._oracle.is_calm
            # Another author's file may stand in for a pointer whose target is missing or superseded.
            if before.key != record.key and is_living and not (target_of(before) or target_of(record)):
                raise self._violation("a flat path left its living author", record)
            if before.key == record.key and record not in ledger.since(before):
                raise self._violation("a log went back", record)
        self.last[path] = self._present[path] = record

    def removed(self, record: Record) -> None:
        """Judge the removal of a delivery."""
        path = self._path(record.key)
        self.last.pop(path, None)
        if self._present.pop(path, None) is not None and self._is_named(record):
            raise self._violation("the target of a pointer was removed", record)

    def taken(self, record: Record, once: bool) -> None:
        """Note that a program moved a delivery away."""
        path = self._path(record.key)
        self._present.pop(path, None)
        if once:
            self._taken.setdefault(path, []).append(record)
        else:
            self.last.pop(path, None)

    # --- at rest ----------------------------------------------------------------------------------

    def may_lack(self, record: Record) -> bool:
        """Return whether an inbox, a pointer or `keep:` is a reason not to deliver a version."""
        path = self._path(record.key)
        present, rule = self._present.get(path), self.rule(record.kind, record.name)
        is_limited = record.kind in self._oracle.machines[self.machine].keeps
        is_history = path not in self.last and record.attrs.published_at / 1e3 <= self.began_at
        return (
            any(_is_same(one, record) for one in self._taken.get(path, ()))
            or self._lacks_target(record, forgets=True)
            or (present is not None and present.key == record.key and self._is_named(present))
            or (is_limited and (is_history or rule is None or rule.links))
        )

    def violations(self) -> Iterator[Violation]:
        """Yield what is missing at the paths that belong to one author."""
        oracle, ledger = self._oracle, self._ledger
        here = oracle.machines[self.machine]
        for key, record in here.known.items():
            rule, path = self.rule(key.kind, key.name), self._path(key)
            if rule is None or not (rule.is_by_node or KINDS[key.kind].live) or key.origin == here.name:
                continue
            author, last = oracle.machines.get(key.origin), self.last.get(path)
            if author is None or not author.running or key.kind not in here.reads or here.unlisted(record):
                continue
            if last is not None and (
                last.key != key or _is_same(last, record) or last in ledger.since(record)
            ):
                continue
            if oracle.is_available(ledger.version_of[record]) and not self.may_lack(record):
                fault = "`by_node` lacks an author's file" if rule.is_by_node else "a log stays behind"
                yield self._violation(fault, record)
