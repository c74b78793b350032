"""Decide when a name that a program has deleted from a mirrored folder expires.

A *successor* of a name was published later, and its path differs only in numbers or ids. For models the
numbers are higher, so a run that begins again replaces nothing. A deleted name expires when

1. a finished successor is in the folder: the program has rotated its files, and not cleared them away;
2. a successor is safe. It may have been deleted too, as all are if rotation is faster than the link;
3. the later single files that were there at its deletion are safe, because they may replace it only together.

Only a few deleted names that have reached no other node wait for 2 and 3. Otherwise they would fill our disk,
and a slow node would fall ever further behind.

A renamed file's old name expires when the new one is safe. Pinned and offloaded names stay, and so do the
targets of pointers. Each name gets a withdrawal of its own: a cutoff would also end an older best checkpoint.
"""

import math
import shlex
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from ringgossip._base.signature import Signature
from ringgossip.config import ShareFolder
from ringgossip.content.checkpoints import checkpoint_of
from ringgossip.content.order import mirror_series, numbers, position, template
from ringgossip.content.pointers import Target
from ringgossip.content.record import Life, Record
from ringgossip.kinds import KINDS
from ringgossip.problems import Problem, problem
from ringgossip.protocol.peer import PeerCore
from ringgossip.protocol.sharing.settling import Seen, Settling

_GRACE: Final = 5.0  # seconds in which `rm -r` reaches the successors too, or the file is written again
_NAMES_PER_SECOND: Final = 1000  # paces the passes over a large folder
_BATCH: Final = 1000  # records signed per pass
_MAX_UNSENT: Final = 5  # of one series
_PILE: Final = 10  # deleted checkpoints at which a plain share is reported
_SHOWN: Final = 5

_NO_SUCCESSOR: Final = "nothing in the folder succeeds them"
_UNSAFE: Final = "their successors still need a copy on one lasting node or on two others"
_NAMED: Final = "a pointer names them"
_REPORT_AFTER: Final = {_NO_SUCCESSOR: 15.0, _NAMED: 15.0, _UNSAFE: 60.0}  # seconds since the deletion


class _Step(NamedTuple):
    """What the successor rule compares of a name."""

    template: str
    counters: list[tuple[int, ...]]  # of each part of a model's path
    run: str  # the parent of a numbered checkpoint folder: one seed of a sweep does not replace another

    @classmethod
    def of(cls, record: Record) -> "_Step":
        parts = record.name.removesuffix("/").split("/") if record.kind == "models" else ()
        checkpoint = checkpoint_of(record.name)
        parent, _, folder = checkpoint.removesuffix("/").rpartition("/")
        run = parent if parts and checkpoint.endswith("/") and numbers(folder) else ""
        return cls(template(record.name), list(map(numbers, parts)), run)

    def succeeds(self, old: "_Step") -> bool:
        """No part may go back: `run-2/step-1` is a new run. A folder also succeeds files published singly."""
        is_whole = self.template.endswith("/") and old.template.startswith(self.template)
        rises = [new > before for new, before in zip(self.counters, old.counters) if new != before]
        is_higher = not self.counters or (bool(rises) and all(rises))
        return is_higher and self.run == old.run and (is_whole or self.template == old.template)


class Mirror:
    """Follows the deletions in the folder of one `share:` entry. Without `mirror`, it only counts them."""

    def __init__(self, share: ShareFolder, core: PeerCore, listed: Callable[[str], Record | None]) -> None:
        self._listed = listed
        self._share = share
        self._core = core
        self._query = core.query
        self._is_on = not share.as_ and (share.mirror or share.kind == "models")
        self._known: dict[str, None] = {}  # names that were in the folder, and are not known to be deleted
        self._deleted: dict[str, tuple[float, bytes]] = {}  # name -> since when, and its root then
        self._held: dict[str, list[str]] = {}  # reason -> the names to report
        self._due = -math.inf

    def restore(self, names: Iterable[str]) -> None:
        """Note the names that earlier runs published from this folder, and that the entry still selects."""
        self._known |= dict.fromkeys(filter(self._listed, names) if self._is_on else ())

    def absent(self, settling: Settling, found: Mapping[str, Signature]) -> list[str]:
        """Return the names that a scan lacks: deleted, or only unreadable. Call this before `Settling`."""
        for name, seen in settling.seen.items() if self._is_on else ():
            if seen.done is not None and name not in settling.refused:
                self._known[name] = None
        for name in self._deleted.keys() & found.keys():
            del self._deleted[name]
            self._known[name] = None
        return [name for name in self._known if name not in found]

    def scanned(self, settling: Settling, missing: Collection[str], now: float) -> list[tuple[Record, Life]]:
        """Take the `absent` names that do not exist; return each record to end now, with its end."""
        for name in missing:
            del self._known[name]
            if (record := self._listed(name)) is not None:
                self._deleted[name] = now, record.root
        if now < self._due:
            return []
        self._due = now + (len(self._known) + len(self._deleted)) / _NAMES_PER_SECOND
        self._held, deleted = {}, self.deleted()
        if not (self._share.mirror and deleted):
            return []
        named = {one.name for one in self._query.pointers().values() if one.kind == self._share.kind}
        ends = []
        for record, obstacle in self._judged(settling, deleted):
            age = now - self._deleted[record.name][0]
            moved = self._finished(settling, settling.renames.pending.get(record.name, ""))
            is_renamed = moved is not None and moved.root == record.root and self._query.is_safe(moved)
            if {record.name.removesuffix("/"), checkpoint_of(record.name).removesuffix("/")} & named:
                obstacle = _NAMED
            elif is_renamed or (not obstacle and age >= _GRACE):
                ends.append((record, _end(record, is_renamed)))
                continue
            if obstacle and age >= _REPORT_AFTER[obstacle]:
                self._held.setdefault(obstacle, []).append(record.name)
        return ends[:_BATCH]

    def deleted(self) -> list[Record]:
        """Return our listed records whose files are deleted, except the pinned and the offloaded ones."""
        records = []
        for name, (_, root) in list(self._deleted.items()):
            record = self._listed(name)
            if record is None or record.root != root:  # It has ended, or was published from elsewhere.
                del self._deleted[name]
                continue
            life = record.life
            if not (life.pinned or life.offloaded or life.is_exempt or self._query.is_pinned(record.key)):
                records.append(record)
        return records

    def _is_unfinished(self, seen: Seen) -> bool:
        """Return whether a file may be incomplete. Those of `files` are published while they grow."""
        is_recent = seen.last_found < seen.since + self._share.settle_seconds
        return seen.done != seen.signature or (is_recent and KINDS[self._share.kind].appends)

    def _finished(self, settling: Settling, name: str) -> Record | None:
        """Return the listed record, ours or a delivered one, of a file as it is in the folder."""
        seen, kind = settling.seen.get(name), self._share.kind
        if seen is None or self._is_unfinished(seen):
            return None
        listed = (one for one in self._query.named(kind, name) if not self._query.unlisted(one))
        return next((one for one in listed if Target.of(kind, name, one.root.hex()) == seen.content), None)

    def _judged(self, settling: Settling, deleted: list[Record]) -> Iterator[tuple[Record, str]]:
        """Yield each deleted record with why it must stay; with "" if it has its successors."""
        series: dict[str, list[Record]] = {}
        for record in deleted:
            series.setdefault(template(checkpoint_of(record.name)), []).append(record)
        unfinished = dict.fromkeys(series, math.inf)
        for name, seen in settling.seen.items():
            if (key := template(checkpoint_of(name))) not in series or name in self._deleted:
                continue
            if (finished := self._finished(settling, name)) is not None:
                series[key].append(finished)
            elif self._is_unfinished(seen) and not name.endswith("/") and name not in settling.refused:
                unfinished[key] = min(unfinished[key], seen.first_found)
        for key, records in series.items():
            yield from self._sweep(settling, records, unfinished[key])

    def _sweep(
        self, settling: Settling, records: list[Record], unsafe_since: float
    ) -> Iterator[tuple[Record, str]]:
        """Judge one series, the latest first. `unsafe_since`: when its oldest unfinished file was found."""
        present: list[_Step] = []  # Both lists omit the names that have a successor in them.
        safe: list[_Step] = []
        unsent = 0
        for record in sorted(records, key=lambda one: (one.life.published_at, position(one)), reverse=True):
            step, is_safe = _Step.of(record), self._query.is_safe(record)
            has_present, has_safe = (any(one.succeeds(step) for one in steps) for steps in (present, safe))
            if is_safe and not has_safe:
                safe.append(step)
            if record.name in self._deleted:
                is_replaced = has_safe and self._deleted[record.name][0] + _GRACE < unsafe_since
                if has_present and not is_safe and self._is_only_here(record):
                    unsent += 1
                    is_replaced |= unsent > _MAX_UNSENT
                yield record, _NO_SUCCESSOR if not has_present else "" if is_replaced else _UNSAFE
                continue
            if not has_present:
                present.append(step)
            if not (is_safe or record.is_folder):
                unsafe_since = min(unsafe_since, settling.seen[record.name].first_found)

    def _is_only_here(self, record: Record) -> bool:
        others = any(peer != self._core.me for peer in self._query.confirmed_holders(record))
        return self._query.holds(record) and not (others or self._query.is_pulled(record.root))

    def problems(self) -> Iterator[Problem]:
        """Yield what a mirror holds back, or that deleted checkpoints pile up under a plain share."""
        folder = self._share.folder
        for why, names in self._held.items():
            more = f" and {len(names) - _SHOWN:,} more" if len(names) > _SHOWN else ""
            text = f"names deleted from {folder} stay in the cluster, because {why}"
            remedy = f"`ringgossip expire {shlex.quote(str(folder))}` deletes their last copies"
            yield problem("mirror_holds_back", f"{text}: {', '.join(names[:_SHOWN])}{more}", remedy)
        gone = filter(None, map(self._listed, self._deleted if self._share.mirror else ()))
        for record in [one for one in gone if one.life.last_offloaded and not one.life.offloaded][:_SHOWN]:
            text = f"{record.name} is gone from {folder}, but stays because an earlier version was offloaded"
            remedy = f"`ringgossip withdraw {shlex.quote(record.key.text)}` ends both versions"
            yield problem("mirror_holds_back", text, remedy)
        piled = () if self._share.mirror else self.deleted()
        if (count := sum(not (one.series or one.expires_at) for one in piled)) >= _PILE:
            text = f"other nodes keep {count:,} checkpoints that were deleted from {folder}"
            remedy = "to let them expire, use --mirror instead of --share, or add a `retention:` rule"
            yield problem("deleted_pile_up", text, remedy)


def _end(record: Record, is_renamed: bool) -> Life:
    if is_renamed and record.life.versions > 1:
        return Life(renamed=True)  # The name keeps its history.
    series = record.series or mirror_series(record.kind, record.name)
    return Life(expired=True, renamed=is_renamed, series=series)
