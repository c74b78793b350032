"""Decide whose entry belongs at each path of a delivery folder: the trees of all authors merge by path.

An *offer* is one author's entry for a name. Its singles take part too, so that one rule decides between a
tree and `folders/rules/delivery/`, whose choices this follows:

- With `by_node`, each author has a subfolder.
- Among workers, the first keeps the path. A later one's file goes to its subfolder, if it differs.
- Otherwise the latest publication counts.

A reader that selects a symlink, but not the file behind it, is offered that file under the link's name.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Final, NamedTuple

from ringgossip._base.folder_markers import marked_folder, marker_of
from ringgossip.config.settings import DeliverRule
from ringgossip.content.named_paths import link_text, named_path
from ringgossip.content.record import Record, is_executable
from ringgossip.trees.rules.format import EXECUTABLE, FILE, FOLDER, LINK, WHITEOUT, Entry, Index
from ringgossip.trees.rules.tree import Tree

_MAX_LINKS: Final = 40  # as in Linux


@dataclass(frozen=True, slots=True, eq=False)
class Source:
    """A loaded version of one tree."""

    record: Record  # of its index
    index: Index
    tree: Tree
    is_earlier: bool = False  # The record's own version has not left its author.


class Offer(NamedTuple):
    """One author's content for a name."""

    origin: str
    entry: Entry
    source: Source | None = None  # Its bytes are in a pack of this tree, or else in `record`.
    record: Record | None = None
    is_copy: bool = False  # of the file behind a symlink

    @property
    def is_single(self) -> bool:
        """Whether `folders/` delivers it."""
        return self.source is None and not self.is_copy

    @property
    def lineage(self) -> int:
        return 0 if self.source is None else self.source.index.lineage


def offer_of(record: Record) -> Offer:
    """Return the offer of a single."""
    attrs = record.attrs
    entry = Entry(record.name, FILE, record.root.hex(), record.size, attrs.modified_ns, record.sequence)
    if folder := marked_folder(record.name):
        entry = Entry(folder, FOLDER)
    elif link_text(record):
        entry = entry._replace(type=LINK, content=named_path(record), size=0)
    elif is_executable(record):
        entry = entry._replace(type=EXECUTABLE)
    return Offer(record.origin, entry._replace(published_at=attrs.published_at), record=record)


def latest(offers: Iterable[Offer]) -> Offer | None:
    return max(offers, key=lambda offer: (offer.entry.published_at, offer.origin), default=None)


class Offers:
    """All offers of one kind at one moment. Immutable, so any thread may use it."""

    def __init__(self, sources: Iterable[Source], singles: Sequence[Record]) -> None:
        self.sources = list(sources)
        self._records = singles

    @cached_property
    def singles(self) -> Mapping[str, list[Record]]:
        """The listed singles, by path."""
        by_path: dict[str, list[Record]] = {}
        for record in self._records:
            by_path.setdefault(marked_folder(record.name) or record.name, []).append(record)
        return by_path

    @cached_property
    def by_each_signer(self) -> list[Record]:
        """One record of each signer."""
        records = (*(source.record for source in self.sources), *self._records)
        return list({record.signer: record for record in records}.values())

    def single_links(self) -> list[str]:
        return [record.name for record in self._records if link_text(record)]

    def without(self, origin: str) -> Offers:
        sources = (source for source in self.sources if source.record.origin != origin)
        return Offers(sources, [record for record in self._records if record.origin != origin])

    def has_below(self, folder: str, origin: str) -> bool:
        """Return whether an author has anything in a folder."""
        singles = (record.name for record in self._records if record.origin == origin)
        trees = (source.tree for source in self.sources if source.record.origin == origin)
        return any(name.startswith(f"{folder}/") for name in singles) or any(
            next(tree.below(folder), None) for tree in trees
        )

    def of_all(self, names: Sequence[str]) -> dict[str, list[Offer]]:
        """Return the offers for sorted names. An author's single outranks its own entry."""
        offers = {name: list(map(offer_of, self.singles[name])) for name in names if name in self.singles}
        for source in self.sources:
            origin = source.record.origin
            for entry in source.tree.select(names):
                offer = Offer(origin, entry, source)
                others = offers.setdefault(entry.path, [])
                own = next((other for other in others if other.origin == origin), None) if others else None
                if own is None:
                    others.append(offer)
                elif not own.is_single and own.entry.published_at < entry.published_at:
                    others[others.index(own)] = offer  # Two mirrors of one node have this path.
        return offers

    def of(self, name: str, origin: str | None = None) -> list[Offer]:
        offers = self.of_all([name]).get(name, [])
        return [offer for offer in offers if origin in (None, offer.origin)]

    def follow(self, link: Offer) -> tuple[Offer | None, list[str]]:
        """Return what a symlink leads to among its author's offers, and all paths on the way."""
        path = link.entry.content
        passed: list[str] = []
        for _ in range(_MAX_LINKS):
            offer, rest = self._first_on(path, link.origin)
            passed.append(path if offer is None else offer.entry.path)
            if offer is None or offer.entry.type != LINK:
                return (None if rest else offer), passed
            path = offer.entry.content + rest
        return None, passed

    def _first_on(self, path: str, origin: str) -> tuple[Offer | None, str]:
        """Return the offer at a path or above it, and the rest of the path."""
        above = path
        while above:
            if (offer := latest(self.of(above, origin))) is not None:
                return offer, path.removeprefix(above)
            above = above.rpartition("/")[0]
        return None, ""

    def may_need_copy(self, link: Offer, is_selected: Callable[[str], bool]) -> bool:
        """Return whether what a reader gets for a symlink depends on other paths."""
        target, passed = self.follow(link)
        return target is None or len(passed) > 1 or not is_selected(passed[0])

    def as_delivered(self, offer: Offer, is_selected: Callable[[str], bool]) -> Offer:
        """Return the offer of a copy instead of a symlink that would dangle in the reader's folder."""
        if offer.entry.type != LINK:
            return offer
        target, passed = self.follow(offer)
        if target is None or not target.entry.is_file or all(map(is_selected, passed)):
            return offer
        published_at = max(offer.entry.published_at, target.entry.published_at)
        entry = target.entry._replace(path=offer.entry.path, published_at=published_at)
        return target._replace(entry=entry, is_copy=True)


def rule_for(rules: Iterable[DeliverRule], kind: str, entry: Entry) -> DeliverRule | None:
    """Return the first rule that selects an entry."""
    name = marker_of(entry.path) if entry.type == FOLDER else entry.path
    for rule in rules:
        if rule.matches(kind, name):
            return rule
    return None


class Holder(NamedTuple):
    """Whose content a path has."""

    origin: str
    content: str


def assign(
    offers: Sequence[Offer],
    rule: DeliverRule,
    holders: Mapping[str, Holder],
    is_worker: Callable[[str], bool],
    at_top: str,
) -> dict[str, Offer]:
    """Return the offers for one name by their subfolder, which is "" for the top of the folder.

    `holders` has what was delivered under that name, likewise. `at_top` is this node's name if it publishes
    that kind from this very folder.
    """
    if rule.is_by_node:
        return {"" if offer.origin == at_top else offer.origin: offer for offer in offers}
    if len(offers) == 1 and not holders:
        return {"": offers[0]}
    top = holders.get("")
    authors = [offer.origin for offer in offers] + ([top.origin] if top else [])
    if not rule.separates_workers or not all(map(is_worker, authors)):
        winner = latest(offers)
        return {} if winner is None else {"": winner}
    offers = [offer for offer in offers if offer.entry.type != WHITEOUT]
    assigned = {offer.origin: offer for offer in offers if offer.origin in holders}
    unmoved = sorted(
        (offer for offer in offers if offer.origin not in holders),
        key=lambda offer: (
            offer.origin != at_top,
            not offer.is_single,
            top is None or offer.origin != top.origin,
            offer.entry.published_at,
            offer.origin,
        ),
    )
    if unmoved and (top is None or unmoved[0].is_single or unmoved[0].origin in (at_top, top.origin)):
        assigned[""] = first = unmoved.pop(0)
        top = Holder(first.origin, first.entry.content)
    return assigned | {offer.origin: offer for offer in unmoved if top and offer.entry.content != top.content}
