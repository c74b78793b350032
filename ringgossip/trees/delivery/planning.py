"""Apply `rules/offers.py` and `rules/verdicts.py` to some names of a delivery folder. Methods block."""

from collections.abc import Callable, Collection, Container, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from heapq import merge
from itertools import batched, groupby
from pathlib import Path
from typing import Final, NamedTuple

from ringgossip._base.progress import advanced
from ringgossip.config import DeliverRule
from ringgossip.content.chunks import hash_bytes
from ringgossip.trees.delivery.disk import Disk
from ringgossip.trees.ledgers import DeliveryLedger
from ringgossip.trees.rules.format import FILE, LINK, WHITEOUT, Entry
from ringgossip.trees.rules.offers import Holder, Offer, Offers, assign, rule_for
from ringgossip.trees.rules.verdicts import Found, Row, Terms, Verdict, content_of, decide

BATCH: Final = 2000  # names


class Action(NamedTuple):
    """What is to happen at one path."""

    verdict: Verdict
    subfolder: str
    offer: Offer | None
    row: Row | None
    found: Found | None
    rule: DeliverRule

    @property
    def name(self) -> str:
        return self.offer.entry.path if self.offer is not None else self.row.name  # type: ignore[union-attr]

    @property
    def path(self) -> str:
        return f"{self.subfolder}/{self.name}" if self.subfolder else self.name


class Failure(NamedTuple):
    """Why a path stays as it is."""

    name: str
    why: str


class OwnMirror(NamedTuple):
    """This node mirrors the same kind from the same folder."""

    is_left_behind: Callable[[str], bool]
    is_safe: bool


@dataclass(kw_only=True)
class Planning:
    """The facts of one round. They do not change, so its thread may use them."""

    folder: Path
    kind: str
    node: str
    rules: Sequence[DeliverRule]
    offers: Offers
    trainers: Collection[str]  # the authors that may publish models
    ledger: DeliveryLedger
    is_single: Callable[[str], bool]  # whether `folders/` has delivered a path, and it is unchanged
    is_shared: bool
    deletions_stay: bool
    recalled: Collection[str]  # names that come back although a program has deleted them
    own: OwnMirror | None
    shares_kind: bool  # from this very folder
    blocked_names: Container[str]  # as of the last round
    rechecked: set[str] = field(default_factory=set)  # those of them that this round has planned
    failures: dict[str, Failure] = field(default_factory=dict)  # by path
    copied_links: set[str] = field(default_factory=set)  # names whose offer depends on another's

    @cached_property
    def inputs(self) -> str | None:
        """A digest of all that decides what the folder gets; None if that also depends on other files."""
        if self._is_selective or self.is_shared:
            return None
        trees = sorted(
            (source.record.key, source.record.root, source.is_earlier) for source in self.offers.sources
        )
        singles = sorted(
            (record.key, record.root) for records in self.offers.singles.values() for record in records
        )
        return hash_bytes(repr((self.rules, trees, singles)).encode()).hex()

    def all_names(self) -> Iterator[Sequence[str]]:
        """Yield the names of all entries, all rows and the singles that are symlinks, in sorted batches."""
        trees = ((entry.path for entry in source.tree) for source in self.offers.sources)
        names = merge(*trees, self._names_of_rows(), sorted(self.offers.single_links()))
        return batched((name for name, _ in groupby(names)), BATCH, strict=False)

    def _names_of_rows(self) -> Iterator[str]:
        last = ""
        while names := self.ledger.names_after(last, BATCH):
            yield from names
            last = names[-1]

    def plan(self, names: Sequence[str]) -> list[Action]:
        """Return what is to happen for these sorted names."""
        advanced()
        self.rechecked.update(name for name in names if name in self.blocked_names)
        disk = Disk(self.folder)
        offers = self.offers.of_all(names)
        rows: dict[str, dict[str, Row]] = {}
        for row in self.ledger.named(names):
            rows.setdefault(row.name, {})[row.subfolder] = row
        actions: list[Action] = []
        for name in names:
            actions += self._plan_name(name, offers.get(name, []), rows.get(name, {}), disk)
        return actions

    def is_selected(self, name: str) -> bool:
        return any(rule.matches(self.kind, name) for rule in self.rules)

    def assigned(
        self, name: str, offers: list[Offer], rows: dict[str, Row]
    ) -> tuple[DeliverRule | None, dict[str, Offer]]:
        """Return a name's rule, and its offers by subfolder."""
        rule = rule_for(self.rules, self.kind, offers[0].entry if offers else Entry(name, FILE))
        if rule is None:
            return None, {}
        if self._is_selective and any(offer.entry.type == LINK for offer in offers):
            links = (offer for offer in offers if offer.entry.type == LINK)
            if any(self.offers.may_need_copy(link, self.is_selected) for link in links):
                self.copied_links.add(name)
                offers = [self.offers.as_delivered(offer, self.is_selected) for offer in offers]
        holders = {
            subfolder: Holder(row.origin, row.content)
            for subfolder, row in rows.items()
            if not self._has_ended(row, offers)
        }
        at_top = self.node if self.shares_kind else ""
        return rule, assign(offers, rule, holders, self._is_worker, at_top)

    @cached_property
    def _is_selective(self) -> bool:
        return not any(rule.match == "*" and not rule.exclude for rule in self.rules)

    def _is_worker(self, author: str) -> bool:
        return author not in self.trainers

    def _has_ended(self, row: Row, offers: Iterable[Offer]) -> bool:
        """Return whether a row's author has deleted its name. An earlier version of a tree shows nothing."""
        if any(offer.origin == row.origin for offer in offers):
            return False
        if not row.lineage:
            return True
        indexes = (source.index for source in self.offers.sources if source.record.origin == row.origin)
        return any(index.lineage == row.lineage and index.generation >= row.version for index in indexes)

    def _plan_name(
        self, name: str, offers: list[Offer], rows: dict[str, Row], disk: Disk
    ) -> Iterator[Action]:
        rule, assigned = self.assigned(name, offers, rows)
        if rule is None:
            return
        for subfolder in assigned.keys() | rows.keys() if rows else assigned:
            offer, row = assigned.get(subfolder), rows.get(subfolder)
            if _needs_nothing(offer, row, disk):
                continue
            path = f"{subfolder}/{name}" if subfolder else name
            own = next((other for other in offers if other.origin == self.node), None) if self.own else None
            try:
                found = self._found_at(path, [row, offer and offer.entry, own and own.entry], disk)
            except OSError as error:
                self.failures[path] = Failure(name, f"it cannot be read: {error.strerror}")
                continue
            # A row is also at an end if its author's entry now belongs at another path.
            has_ended = row is not None and (
                self._has_ended(row, offers) or row.origin in {other.origin for other in assigned.values()}
            )
            verdict = decide(offer, row, found, self._terms(name, rule, offer, own), has_ended)
            if verdict is Verdict.PUT and (blocker := self._foreign_parent(path, disk)):
                self.failures[path] = Failure(name, f"{blocker} is a file or a symlink; make it a folder")
            elif verdict is not Verdict.LEAVE:
                yield Action(verdict, subfolder, offer, row, found, rule)

    def _foreign_parent(self, path: str, disk: Disk) -> str:
        """Return a file or symlink above a path that no deletion of ours will remove; else ""."""
        folder = path.rpartition("/")[0]
        if disk.first_missing(folder) is not None:
            return ""
        while disk.first_missing(above := folder.rpartition("/")[0]) is None:
            folder = above
        return "" if self.ledger.at(folder) is not None or self.is_single(folder) else folder

    def _found_at(self, path: str, known: Iterable[Row | Entry | None], disk: Disk) -> Found | None:
        found = disk.found_at(path, ((item.content, item.size) for item in known if item is not None))
        return found._replace(is_single=True) if found is not None and self.is_single(path) else found

    def _terms(self, name: str, rule: DeliverRule, offer: Offer | None, own: Offer | None) -> Terms:
        is_recalled = name in self.recalled
        terms = Terms(rule.once, rule.replace, self.is_shared, self.deletions_stay, is_recalled)
        if self.own is None or own is None:
            return terms
        is_original = offer is not None and offer.origin == self.node and not self.own.is_left_behind(name)
        return terms._replace(
            is_original=is_original, own_content=content_of(own.entry) if self.own.is_safe else ""
        )


def _needs_nothing(offer: Offer | None, row: Row | None, disk: Disk) -> bool:
    """The usual case after a restart, which must not read the file."""
    if offer is None or offer.entry.type == WHITEOUT or offer.is_single:
        return row is None
    if row is None or row.lineage != offer.lineage or row.origin != offer.origin:
        return False
    has_fallen_back = offer.source is not None and offer.source.index.generation < row.version
    is_same = (row.version, row.type, row.content) == (
        offer.entry.version,
        offer.entry.type,
        content_of(offer.entry),
    )
    try:
        return (is_same or has_fallen_back) and disk.looks_as_placed(row)
    except OSError:
        return False
