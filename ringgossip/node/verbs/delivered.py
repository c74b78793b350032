"""`wait --delivered`, for one name or for all. Only a check of the path that began after the call counts."""

import contextlib
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import trio

from ringgossip._base.folder_markers import marked_folder
from ringgossip.checkpoints.rules.mirror.resuming import (
    is_of_the_save_before,
    supersedes,
    why_broken,
    why_out_of_reach,
)
from ringgossip.content.extracts import is_extract
from ringgossip.content.markers import is_marker
from ringgossip.content.order import is_older, position
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.steps import Step
from ringgossip.errors import OperationFailed, RinggossipError, TimedOut
from ringgossip.folders.delivery.destination import Destination
from ringgossip.identity.certificate import allows
from ringgossip.kind_names import is_named_kind
from ringgossip.kinds import KINDS
from ringgossip.node.first_contact import FirstContact
from ringgossip.node.housekeeping import changed_last_copies
from ringgossip.problems import THROUGH_ANOTHER_MEMBER
from ringgossip.protocol.catalog.version_choice import Slot
from ringgossip.protocol.requests.answers import Arrived, VersionsRequest, WaitRequest
from ringgossip.queues import Inbox
from ringgossip.runtime.engine import Engine
from ringgossip.runtime.tasks import first_result
from ringgossip.storage.holdings.table import is_database

_MIN_SECONDS: Final = 1.0  # Even with no time left, a caller learns that the file is already there.
_BUCKET_POLL: Final = 0.2
_FIRST_FILE_POLL: Final = 0.5
_REMOVAL_POLL: Final = 0.1
_REMOVAL_SECONDS: Final = 15.0  # A file that takes longer has a reason to stay, such as a pin.
_LAST_COPY_POLL: Final = 1.0
_CHANGED: Final = "was changed on this node, and no other node can repair it"


class LocatedVersion(NamedTuple):
    """A version, and where programs find it."""

    record: Record
    path: Path
    warning: str = ""


def _obstacle(folder: Destination, slot: Slot) -> str | None:
    note = folder.planner.notes.get(slot.path)
    return folder.problems.get(slot.path) or (note and f"it {note}")


def _leads_to_changed_last_copy(engine: Engine, link: Path) -> bool:
    """Return whether a link leads to a database for whose repair it would be useless to wait."""
    try:
        return any(map(link.samefile, changed_last_copies(engine, with_published=True)))
    except OSError:
        return False


class WaitForArrival:
    """One wait for a verified copy. With `folders`, a changed last copy that is delivered there will do."""

    def __init__(self, engine: Engine, folders: Sequence[Destination], request: WaitRequest) -> None:
        self._engine = engine
        self._query = engine.core.query
        self._folders = folders
        self._request = request

    async def run(self) -> Arrived | LocatedVersion:
        """Return `Arrived` if the copy is verified, `LocatedVersion` if it changed. Raises `TimedOut`."""
        if not self._folders or not KINDS[self._request.kind].live:
            return await self._until_verified()
        return await first_result(self._until_verified, self._until_beyond_repair)

    async def _until_verified(self) -> Arrived | LocatedVersion:
        try:
            arrived: Arrived = await self._engine.request(self._request)
        except TimedOut as error:
            if found := self._delivered_last_copy():
                return found
            if self._changed():
                raise TimedOut(f"{error} (its copy {_CHANGED}: see `ringgossip status`)") from None
            raise
        return arrived

    async def _until_beyond_repair(self) -> LocatedVersion:
        # After a start, this waits for the first comparison of catalogs.
        await self._engine.request(VersionsRequest(self._request.kind, "*", None))
        while True:
            await trio.sleep(_LAST_COPY_POLL)
            if found := self._delivered_last_copy():
                return found

    def _changed(self) -> list[Record]:
        """Return the requested databases that await a repair, unless an intact copy could answer."""
        request = self._request
        changed = [
            record
            for record in self._engine.store.awaiting_repair()
            if is_database(record)
            and self._is_requested(record)
            and record.sequence > (request.newer_than or 0)
            and request.version in (None, record.sequence)
            and not self._query.is_unlisted(record.key)
        ]
        if not changed:
            return []
        for record in (*changed, *filter(self._is_requested, self._query.listed(request.kind))):
            if self._query.visible(record.key) is not None or self._query.is_held_elsewhere(record):
                return []
        return changed

    def _is_requested(self, record: Record) -> bool:
        request = self._request
        return record.key == ArtifactKey(request.kind, request.origin or record.origin, request.name)

    def _delivered_last_copy(self) -> LocatedVersion | None:
        if self._request.version is not None:
            return None  # It no longer is exactly that version.
        for record in self._changed():
            paths = [folder.folder / _slot_in(folder, record).path for folder in self._folders]
            if paths and all(_leads_to_changed_last_copy(self._engine, path) for path in paths):
                return LocatedVersion(record, paths[0], f"{paths[0]} {_CHANGED}")
        return None


def _slot_in(folder: Destination, record: Record) -> Slot:
    return folder.planner.slot_of(record.key) or Slot.of(record.key)


async def wait_for_one(
    engine: Engine, folder: Destination, record: Record, exactly: bool, deadline: float
) -> LocatedVersion:
    """Wait until a version that is on this node or, unless `exactly`, a later one is in a folder."""
    planner, deadline = folder.planner, max(deadline, trio.current_time() + _MIN_SECONDS)
    slot = _slot_in(folder, record)
    path = folder.folder / slot.path
    with trio.move_on_at(deadline), folder.watch(slot, recalls=True) as checks:
        async for there in checks:
            if _slot_in(folder, record) != slot:  # A decision has given it another path.
                return await wait_for_one(engine, folder, record, exactly, deadline)
            if planner.satisfies(slot, record, exactly):
                if there is not None:
                    return LocatedVersion(record, there)
                if planner.stays_away(slot, record):
                    return LocatedVersion(record, path, f"a program has already taken {path} from this inbox")
    why = _obstacle(folder, slot) or "it is still being copied, or another version counts"
    if record.origin == engine.core.name and KINDS[record.kind].has_games:
        why = (
            "a node's own games are never delivered to it; "
            "open your own file or, if that is gone, wait without --delivered"
        )
    elif engine.core.query.is_replaced(record):
        why = "a later file has taken over its games; wait with --all"
    elif record.attrs.renamed:
        why = "its author has renamed the file; wait for its new name"
    if is_extract(record.key):
        why = "deleted games are never delivered; wait without --delivered"
    raise TimedOut(
        f"version {record.sequence} of {record.key.text} is here, but not delivered to {path}: {why}"
    )


class WaitForAll:
    """One wait for the names that are listed when it begins, and for the successors of those that end.

    Under a name of the user's own, it begins once the authors have published their folders.
    """

    def __init__(
        self,
        engine: Engine,
        folders: Sequence[Destination],
        kind: str,
        *,
        first_contact: FirstContact,
        ask_authors: Callable[[str, dict[str, str], bool], Awaitable[None]],
        until_decided: Callable[[], Awaitable[None]],
        inbox: Inbox | None,
        has_tree_file: Callable[[], bool],
        set_aside: bool,
    ) -> None:
        """`ask_authors` is `AuthorFolders.wait`, and `until_decided` is that of `Succession`."""
        self._until_decided = until_decided
        self._ask_authors = ask_authors
        self._inbox = inbox
        self._has_tree_file = has_tree_file
        self._set_aside = set_aside
        self._batches: list[Record] = []  # of a queue, with items that are yet to be delivered
        self._awaited_authors: dict[str, str] = {}  # with the reason
        self._lacks_first_file = False
        self._engine = engine
        self._query = engine.core.query
        self._first_contact = first_contact
        self._lost: dict[Path, Record] = {}  # those of the missing paths that no living node holds
        self._folders = folders
        self._kind = kind
        self._found: list[LocatedVersion] = []
        self._missing: dict[Path, str] = {}  # with the reason
        self._broken: dict[Step, str] = {}
        self._is_stale = True  # whether the names have to be listed (again)

    async def run(self, timeout: float) -> list[LocatedVersion]:
        """Return what is there, the newest last. Raises `TimedOut`, or `OperationFailed` for what is lost."""
        with trio.move_on_after(max(timeout, _MIN_SECONDS)) as scope:
            await self.catalog_known()
            if is_named_kind(self._kind):
                await self._until_all_is_listed()
                await self._until_items_are_delivered()
            while self._is_stale:
                self._found = []
                self._missing = {}
                self._lost = {}
                self._broken = {}
                self._is_stale = False
                decisions = self._query.successions.count
                keys = self._readable_keys()
                await self._fetch_listings(keys, max(timeout, _MIN_SECONDS))
                async with trio.open_nursery() as nursery:
                    for folder in self._folders:
                        for slot in filter(None, dict.fromkeys(map(folder.planner.slot_of, keys))):
                            if self._due(folder, slot):
                                nursery.start_soon(self._wait, folder, slot)
                if KINDS[self._kind].has_games:
                    await self._until_decided()
                self._is_stale |= decisions != self._query.successions.count  # Each may add a remainder.
            if is_named_kind(self._kind) and not self._missing:
                await self._until_deleted_files_are_gone()
        if self._first_contact.is_awaited(self._kind):
            raise TimedOut(
                "at the timeout, this node has reached no member that was here before it and read no "
                f"bucket, so it does not know which {self._kind} there are: start such a member; "
                f"{THROUGH_ANOTHER_MEMBER}; in a new cluster, start all `seeds:`; "
                "if all is lost, go on without waiting"
            )
        for author, why in self._awaited_authors.items():
            raise TimedOut(f"at the timeout, this node does not have all {self._kind} of {author}: {why}")
        if self._lacks_first_file:
            raise TimedOut(f"at the timeout, no node has published any {self._kind} for this node's folder")
        for batch in self._batches:
            raise TimedOut(
                f"at the timeout, items of {batch.origin} are not in the inbox: they have not arrived, "
                "or wait until earlier ones with their names are taken"
            )
        # What was there early in the wait may have been rotated away since.
        self._found = [found for found in self._found if not self._has_ended(found.record)]
        self._excuse_superseded()
        for path, why in self._missing.items():
            more = f" (and {len(self._missing) - 1} more)" if len(self._missing) > 1 else ""
            raise (TimedOut if scope.cancelled_caught else OperationFailed)(f"{path}{more} is missing: {why}")
        if scope.cancelled_caught:
            raise TimedOut(f"at the timeout, this node is still learning which {self._kind} there are")
        files = (found for found in self._found if not marked_folder(found.record.name))
        return sorted(files, key=lambda found: (not is_marker(found.record), position(found.record)))

    async def catalog_known(self) -> None:
        """Wait until this node knows which names there are."""
        await self._first_contact.wait(self._kind)
        # Any such request waits for the first comparison of catalogs.
        await self._engine.request(VersionsRequest(self._kind, "*", None))
        while self._query.is_bucket_loading():
            await trio.sleep(_BUCKET_POLL)

    async def _until_all_is_listed(self) -> None:
        await self._ask_authors(self._kind, self._awaited_authors, False)
        if self._has_a_file():
            return
        self._lacks_first_file = True
        while not self._has_a_file():
            await trio.sleep(_FIRST_FILE_POLL)
        self._lacks_first_file = False
        await self._ask_authors(self._kind, self._awaited_authors, False)  # It may be the first of many.

    async def _until_items_are_delivered(self) -> None:
        if self._inbox is None:
            return
        self._batches = self._inbox.undelivered(self._engine.queues.batches(self._kind))
        while self._batches:
            await trio.sleep(_REMOVAL_POLL)
            self._batches = self._inbox.undelivered(self._batches)

    async def _until_deleted_files_are_gone(self) -> None:
        """Wait until a program that reads every shard finds none that its author has replaced."""
        await self._ask_authors(self._kind, self._awaited_authors, True)
        ended = [
            (folder.planner.entries, path)
            for folder in self._folders
            for path, entry in list(folder.planner.entries.items())
            if entry.key.kind == self._kind and entry.contents and self._is_to_go(folder, entry.key)
        ]
        with trio.move_on_after(_REMOVAL_SECONDS):
            while ended := [(entries, path) for entries, path in ended if path in entries]:
                await trio.sleep(_REMOVAL_POLL)

    def _is_to_go(self, folder: Destination, key: ArtifactKey) -> bool:
        record = self._query.record(key)
        if record is None or not record.attrs.expired:
            return False
        rule = folder.planner.rule_for(key)
        return rule is not None and not rule.keeps_until_taken

    def _has_a_file(self) -> bool:
        if self._has_tree_file() or (self._inbox is not None and self._engine.queues.batches(self._kind)):
            return True
        files = (key for key in self._readable_keys() if not marked_folder(key.name))
        return any(folder.planner.rule_for(key) for key in files for folder in self._folders)

    def _readable_keys(self) -> list[ArtifactKey]:
        """Return the listed names that our rights let us get. Raises `OperationFailed` if they allow none."""
        core = self._engine.core
        ours = self._engine.certificate
        listed = [
            record.key for record in self._query.listed(self._kind) if not self._is_of_broken_step(record)
        ]
        keys = [key for key in listed if key.origin == core.name or allows(ours.reads, key.kind, key.name)]
        if listed and not keys:
            raise OperationFailed(
                f"this node may read none of the listed {self._kind}: see `ringgossip help security`"
            )
        return keys

    async def _fetch_listings(self, keys: list[ArtifactKey], timeout: float) -> None:
        """Download the folders like `best-0.9/`, of which `match: "*.pt"` may mean a file."""
        for record in filter(None, map(self._query.record, keys)):
            is_undecided = any(folder.planner.needs_listing(record) for folder in self._folders)
            if is_undecided and not self._query.is_lost(record):
                with contextlib.suppress(RinggossipError):
                    await self._engine.request(
                        WaitRequest(record.kind, record.name, record.origin, None, None, timeout)
                    )

    def _is_of_broken_step(self, record: Record) -> bool:
        """Return whether a file's step lacks a machine's part. A job resumes from the step before."""
        step = self._query.steps.of(record)
        if step is not None and step not in self._broken:
            self._broken[step] = why_broken(step, self._query.is_lost)
        return step is not None and bool(self._broken[step])

    def _has_ended(self, record: Record) -> bool:
        return bool(self._query.unlisted(self._query.record(record.key) or record))

    def _excuse_superseded(self) -> None:
        """Turn each lost checkpoint into a warning on a later one that is here, or on the last whole save."""
        for path, lost in self._lost.items():
            for index, found in enumerate(self._found):
                is_later = supersedes(found.record, lost)
                may_go_back = self._query.is_lost(lost) and (self._set_aside or bool(lost.attrs.partners))
                is_earlier = may_go_back and is_of_the_save_before(found.record, lost)
                # A trainer here may have deleted it during the wait.
                if (is_later or is_earlier) and found.path.exists():
                    which = "is later" if is_later else "is of an earlier save"
                    warning = f"no living node holds {path}, but {found.path} {which}"
                    self._found[index] = found._replace(
                        warning="; ".join(filter(None, [found.warning, warning]))
                    )
                    del self._missing[path]
                    break

    def _why_late(self, record: Record) -> str:
        if self._query.holds(record):
            return (
                "it has arrived, and may wait for the rest of its save; "
                "if an interrupted save is in its place, move that away"
            )
        return "it has not arrived; see `ringgossip explain`"

    def _due(self, folder: Destination, slot: Slot) -> list[Record]:
        return self._query.delivery_candidates(
            slot, folder.planner.entry(slot), trio.current_time(), all_here=True
        )

    async def _wait(self, folder: Destination, slot: Slot) -> None:
        planner, path, target = folder.planner, folder.folder / slot.path, None
        self._missing[path] = "it is still being copied"
        with folder.watch(slot, recalls=False) as checks:
            async for there in checks:
                listed = self._due(folder, slot)
                if not listed or not planner.is_in_use(slot):
                    self._is_stale = True
                    break
                winner = self._query.winning_version(listed)
                best = winner or listed[0]
                # An author that publishes faster than we download must not make the caller wait forever.
                if target is None or target.key != best.key or is_older(best, target):
                    target = best
                if planner.stays_away(slot, best) or planner.is_withheld(slot, trio.current_time()):
                    break
                if there is not None and planner.satisfies(slot, target, exactly=False):
                    is_old = best != listed[0] and not planner.satisfies(slot, listed[0], exactly=False)
                    warning = f"no living node holds the newest version of {path}" if is_old else ""
                    if slot in planner.held:
                        warning = warning or f"{path}: {_obstacle(folder, slot)}"
                    self._found.append(LocatedVersion(target, there, warning))
                    break
                if there is not None and slot in planner.held:  # Its author may have died before the pointer.
                    self._found.append(LocatedVersion(target, there, f"{path}: {_obstacle(folder, slot)}"))
                    break
                if _leads_to_changed_last_copy(self._engine, path):
                    self._found.append(LocatedVersion(target, path, f"{path} {_CHANGED}"))
                    break
                if winner is None:
                    self._lost[path] = best
                    self._missing[path] = why_out_of_reach(self._query, best)
                    return
                self._missing[path] = _obstacle(folder, slot) or self._why_late(best)
                with contextlib.suppress(RinggossipError):  # This starts the download, whatever `keep:` says.
                    await self._engine.request(
                        WaitRequest(slot.kind, best.name, best.origin, None, None, 0.0)
                    )
        del self._missing[path]
