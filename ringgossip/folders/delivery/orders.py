"""Turn a decision into an `Order`: find the version's bytes, and what the node shares at its path."""

import os
from collections.abc import Callable
from functools import partial
from pathlib import Path

from ringgossip._base.paths import exists
from ringgossip.config import DeliverRule, ShareFolder
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.filters import NOTHING_EXCLUDED, fits
from ringgossip.folders.rules.delivery.planner import PutVersion
from ringgossip.folders.sharing.selection import Selection
from ringgossip.folders.writing.folder import DeliveryFolder
from ringgossip.folders.writing.order import IntoShare, LocalCopy, Order, OverUsersFile, Unsettled, WithSave
from ringgossip.folders.writing.own_saves import keep_in_store
from ringgossip.kinds import KINDS
from ringgossip.protocol.catalog.delivered import Files
from ringgossip.protocol.catalog.rollback import is_rollback
from ringgossip.protocol.catalog.version_choice import Slot
from ringgossip.runtime.engine import Engine
from ringgossip.storage.files.appending import Chunks

# How long a user's file must be unchanged before `replace:` renames it, so that its writer is done and the
# record of the new version's sidecars has arrived.
_REPLACE_SECONDS = 2.0
# In a shared folder the file gets this long, beyond `settle_seconds`, to be published first.
_PUBLISH_SECONDS = 120.0
_MAX_EQUAL = 64  # Each of 10,000 checkpoints may have the same config.json.

Job = Callable[[], Order | None]  # Blocks. None: the user's own file is that version.


class Orders:
    """Makes the orders for one folder."""

    def __init__(self, folder: Path, engine: Engine) -> None:
        self._folder = folder
        self._engine = engine
        self.real = folder  # with symlinks resolved
        self._shares: list[tuple[Path, ShareFolder]] | None = None  # each with its resolved folder
        self._selections = {share: Selection(share.match, share.exclude) for share in engine.config.share}

    def locate(self) -> None:
        """Resolve the folder, which may have moved and left a symlink behind. Blocks."""
        if (real := _resolved(self._folder)) != self.real or self._shares is None:
            self._shares = [(_resolved(share.folder), share) for share in self._engine.config.share]
            self.real = real

    def overlapping_shares(self) -> dict[ShareFolder, Path]:
        """Return the `share:` entries at, above or below this folder, with their resolved folders. Blocks."""
        self.locate()
        shares = self._shares or ()
        return {
            share: top
            for top, share in shares
            if top.is_relative_to(self.real) or self.real.is_relative_to(top)
        }

    def shares_at(self, path: str) -> list[ShareFolder]:
        """Return the `share:` entries that would publish a user's file at this path below the folder."""
        target = f"{self.real}/{path}"  # `Path.relative_to` would cost more than a small delivery.
        tops = ((f"{top}/", share) for top, share in self._shares or ())
        return [
            share
            for top, share in tops
            if f"{target}/".startswith(top) and self._selects(share, target[len(top) :])
        ]

    def _selects(self, share: ShareFolder, name: str) -> bool:
        return fits(name, share.match) and not (share.dedupe and self._selections[share].ignores_any(name))

    def is_scanned(self) -> bool:
        """Return whether the folder itself is shared with `dedupe`."""
        return any(share.dedupes_games and top == self.real for top, share in self._shares or ())

    def source_of(self, ours: Record) -> Path | None:
        """Return the path from which we last published a name, in its resolved folder. Blocks."""
        source = self._engine.store.source_of(ours.kind, ours.name)
        return _resolved(Path(source).parent) / Path(source).name if source else None

    def shared_paths(self, slot: Slot) -> list[Path]:
        """Return the paths from which the entries with `dedupe` would publish a slot's name."""
        return [
            top / slot.name
            for top, share in self._shares or ()
            if share.dedupe and share.kind == slot.kind and self._selects(share, slot.name)
        ]

    def shared_source(self, ours: Record) -> Path | None:
        """Return the plain file of our version, if an entry with `dedupe` shares it. Blocks."""
        source = self.source_of(ours)
        if source is None or source not in self.shared_paths(Slot.of(ours.key)):
            return None
        return source if source.is_file() and not source.is_symlink() else None

    def chunks_of(self, record: Record) -> Chunks | None:
        """Return a reader of a version that we hold. Blocks."""
        store = self._engine.store
        manifest = store.manifest_of(record)
        return None if manifest is None else Chunks(manifest, partial(store.read_chunk, record.root))

    def is_published(self, slot: Slot) -> bool:
        """Return whether a user's file at a slot's path would be published as that kind."""
        target = self.real / slot.path
        return any(
            share.kind == slot.kind and self._selections[share].selects(str(target.relative_to(top)))
            for top, share in self._shares or ()
            if target.is_relative_to(top)
        )

    def is_mirrored(self, slot: Slot) -> bool:
        """Return whether a slot's path is in a folder that this node mirrors."""
        return any(share.mirror for share in self.shares_at(slot.path))

    def original(self, slot: Slot, record: Record) -> Path | None:
        """Return the source of our own version, if a delivery would put a duplicate into its tree. Blocks."""
        is_ours = record.origin == self._engine.core.name and not is_rollback(record)
        if self._engine.core.query.is_overtaken(record.key):
            return None  # The source has come back from a backup, as an earlier version.
        origin, target = self.source_of(record) if is_ours else None, self.real / slot.path
        if origin is None:
            return None
        # Programs open a model, or a name that the user chose, by its path. Other files they search for.
        if (slot.kind == "models" and not slot.origin) or not str(origin).endswith(f"/{slot.name}"):
            return origin if origin == target else None
        trees = (self.real, *(top for top, _ in self._shares or () if target.is_relative_to(top)))
        return origin if any(map(origin.is_relative_to, trees)) else None

    def job(
        self, files: DeliveryFolder, rule: DeliverRule, slot: Slot, put: PutVersion, awaited: bool
    ) -> Job | None:
        """Return the work that makes an order; None if the version has no file of its own.

        A file that the user published from this path, and then deleted, returns only if it is `awaited`.
        """
        core = self._engine.core
        store = self._engine.store
        record = put.record
        source = self._path_of(record)
        bundle_path = put.bundle and self._path_of(put.bundle)
        bundle = LocalCopy(put.bundle, bundle_path) if put.bundle and bundle_path else None
        appends = KINDS[record.kind].appends
        if source is None and not appends:
            return None
        excluded = rule.excluded_inside(record.name) if record.is_folder else NOTHING_EXCLUDED
        gaps = core.query.gaps_of(record)
        if gaps is not None and not all(map(excluded.has, gaps.paths)):
            return None  # This rule is new, and the files that it takes are yet to arrive.
        shares = self.shares_at(slot.path)
        mirrored = any(share.mirror for share in shares)
        # A restored file is not going to be published, so it is reported without that delay.
        is_restored = core.query.is_overtaken(record.key) and not rule.replace
        settle = [share.settle_seconds + (0.0 if is_restored else _PUBLISH_SECONDS) for share in shares]
        own = core.query.record(ArtifactKey(record.kind, core.name, record.name)) if settle else None
        # Renaming a live file of ours would take it away from its writer, and end its replication.
        # With `dedupe`, an original has no record of ours if a copy of it was published first.
        is_listed = own is not None and not core.query.unlisted(own)
        must_stay = KINDS[record.kind].live and (is_listed or any(share.dedupe for share in shares))
        takes_old_copy = rule.dedupe and rule.replace and record.is_jsonl
        is_heir = record.kind == "games" and bool(core.query.successions.folder_of(record))
        equal_paths = self._equal_paths(rule, slot, record)
        # After a fail-over, a mirror's own `last.ckpt` gives way, provided that it is safe elsewhere.
        is_safe = own is not None and not core.query.unlisted(own) and core.query.is_safe(own)
        keep_save = self._keeper_of(own) if rule.dedupe and own is not None and is_listed else None

        def work() -> Order | None:
            original = self.original(slot, record)
            if original is not None and self._stands_in(files, slot, original, awaited):
                if rule.once or (mirrored and original == self.real / slot.path):
                    files.leave(slot.path, record, rule.once)
                else:
                    files.remove(slot.path)  # An original is not ours, and is only forgotten.
                return None
            # Our own snapshot of a large file may be a delta, which has no path.
            may_be_part = excluded.exclude and store.path_of(record) is not None
            chunks = self.chunks_of(record) if appends or may_be_part else None
            if source is None and chunks is None:
                raise Unsettled
            links = put.link and source is not None
            target = store.kept_path(record) if links and put.is_final else None
            path = target or (store.link_target(record) if links else None) or source or store.data
            return Order(
                slot.path,
                LocalCopy(record, path, store.listing(record), store.header_of(record), chunks),
                bundle,
                excluded=excluded,
                link=links,
                # A program is expected to write to what it shares, and to move what is in its inbox.
                borrow=None if shares or rule.once else partial(store.loans.lend, record),
                once=rule.once,
                run=bool(rule.run),
                is_heir=is_heir,
                users_file=OverUsersFile(
                    replace=rule.replace and not must_stay,
                    lines=partial(self.chunks_of, record) if takes_old_copy else None,
                    settle=_REPLACE_SECONDS if rule.replace else 0.0,
                    equal_paths=equal_paths,
                    stays=_advice(rule, record) if must_stay and KINDS[record.kind].has_games else "",
                    may_publish=core.query.may_publish(record.kind, record.name),
                ),
                share=IntoShare(
                    mirrored=mirrored,
                    suffixes=tuple(suffix for share in shares for suffix in share.sidecars),
                    published=own,
                    published_files=self._files_sent(shares, own),
                    grace=max(settle, default=0.0),
                    copied=self._original_of_copy(shares, record),
                    supersedes=mirrored and is_safe and not KINDS[record.kind].live,
                    keep_in_store=keep_save,
                ),
                save=WithSave(is_of_a_save=len(put.swap.slots) > 1, index=put.swap.index_path),
            )

        return work

    def _files_sent(self, shares: list[ShareFolder], own: Record | None) -> Files | None:
        """Return `IntoShare.published_files`. Blocks."""
        if own is None or not any(share.exclude for share in shares):
            return None
        listing = self._engine.store.listing(own)
        return None if listing is None else listing.entries

    def _keeper_of(self, own: Record) -> Callable[[], dict[str, bytes] | None] | None:
        """Return `keep_in_store` if our version is a save. A file that was only found gets a backup."""
        if KINDS[own.kind].live or own.is_folder or own.attrs.preexisting:
            return None
        return partial(keep_in_store, self._engine.store, own, self._engine.core.query.sidecars(own)[1])

    def _original_of_copy(self, shares: list[ShareFolder], record: Record) -> Record | None:
        """Return the version for which `dedupe` has left our file of this name unpublished. Blocks."""
        named = (share for share in shares if share.dedupe and not share.dedupes_games)
        paths = (f"{share.folder.absolute()}/{record.name}" for share in named)
        return next(filter(None, map(self._engine.store.copy_rows.original, paths)), None)

    def _equal_paths(self, rule: DeliverRule, slot: Slot, record: Record) -> frozenset[str]:
        """Return the resolved paths of the other models that are to get this slot's content, or its next."""
        query = self._engine.core.query
        if record.kind != "models" or not record.size:
            return frozenset()
        roots = {record.root, (query.winning_version_at(slot) or record).root}
        equal = (other for root in roots for other in query.with_root(record.kind, root)[-_MAX_EQUAL:])
        slots = (
            Slot.of(other.key, rule.by_node)
            for other in equal
            if other == query.latest(other.kind, other.name)
        )
        return frozenset(f"{self.real}/{other.path}" for other in slots if other != slot)

    def _stands_in(self, files: DeliveryFolder, slot: Slot, original: Path, awaited: bool) -> bool:
        """Return whether the user's original makes a delivery unnecessary."""
        if original != self.real / slot.path:
            return exists(original)
        if files.owns(slot.path):
            return False  # A delivery has taken its path since.
        return exists(original) or not awaited

    def _path_of(self, record: Record) -> Path | None:
        shown = self._engine.core.query.shared_copy(record.key)
        on_shared_disk = Path(shown.path) if shown is not None and shown.record == record else None
        return self._engine.store.path_of(record) or on_shared_disk


def _advice(rule: DeliverRule, record: Record) -> str:
    """Return what to do about a file of games that this node shares at the path of another node's."""
    if record.is_jsonl and not (rule.dedupe and rule.replace):
        for_a_copy = "move it away, or set both `dedupe: true` and `replace: true`"
    else:
        for_a_copy = "close it and move it away"
    otherwise = "rename it" if rule.is_by_node else "rename it, or set `by_node: true`"
    return f"if it is an old copy of the file of {record.origin}, {for_a_copy}; if not, {otherwise}"


def _resolved(path: Path) -> Path:
    return Path(os.path.realpath(path))  # Unlike `resolve`, it leaves a symlink loop to the first delivery.
