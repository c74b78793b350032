"""Publish the sidecars of a shared folder's files, each file's as one bundle (`content/sidecars.py`).

A file is never held back for its sidecars. Once it is published, they are polled for as long as it stays
unchanged, and the bundle is published again when one appears or changes. A sidecar that is older than its
file describes an earlier content, and is left out. A file can get an old time, as with `cp -p`, so a sidecar
is also left out if it is unchanged since it was bundled with another content, or is a wrong checksum.

In a mirror of models, a checksum file becomes a sidecar once it has been published under its own name.
"""

import hashlib
import json
import math
import os
import re
import stat
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final

import trio

from ringgossip._base.clock import wall_time
from ringgossip.config import ShareFolder
from ringgossip.content.chunks import hash_bytes
from ringgossip.content.record import ArtifactKey, Record, VersionAttributes
from ringgossip.content.sidecars import (
    CHECKSUMS,
    MAX_BUNDLE_BYTES,
    belongs_to,
    bundle_attrs,
    bundle_key,
    bundle_metadata,
    pack,
)
from ringgossip.errors import ArtifactRefused, StoreError, TimedOut
from ringgossip.folders.publishing.publisher import Outcome, Publication
from ringgossip.folders.sharing.scanning import reason
from ringgossip.folders.sharing.skipped import MAX_SKIPPED, Skipped
from ringgossip.folders.sharing.tree import Tree
from ringgossip.net.thread_pools import Workers
from ringgossip.protocol.catalog.rollback import ROLLBACK_OF, ROLLBACK_OVER, is_rollback
from ringgossip.runtime.engine import Engine
from ringgossip.storage.files.disk import Signature, open_inside, set_mtime
from ringgossip.storage.files.secret_scopes import secret_scope
from ringgossip.storage.files.secret_search import search_bytes

BUNDLES: Final = "sidecars"  # the subfolder of the data folder from which bundles are served
_POLL_SECONDS: Final = 0.5
_IDLE_POLL_SECONDS: Final = 10.0  # while events report new sidecars
_MAX_POLL_DUTY: Final = 0.02  # the fraction of time for polling all files; new ones are polled every time
_NEW_SECONDS: Final = 60.0
_QUIET_SECONDS: Final = 0.25  # A first sidecar is complete once it has been unchanged for this long.
_RETRY_SECONDS: Final = 5.0
_PRUNE_SECONDS: Final = 600.0
_FLUSH_POLL: Final = 0.05
_BATCH: Final = 64
_MAX_SIDECAR_BYTES: Final = MAX_BUNDLE_BYTES - 4096  # of one file's together; the rest is for zip headers


@dataclass(slots=True)
class _PublishedFile:
    """A published file whose sidecars are polled."""

    path: Path
    signature: Signature
    record: Record
    since: float
    sent: dict[str, Signature] = field(default_factory=dict)  # by suffix; also if the bundle was refused
    problems: dict[str, str] = field(default_factory=dict)  # suffix -> why it is not sent
    fits: dict[tuple[str, Signature], bool] = field(default_factory=dict)  # cache of `_fits`
    secrets: dict[str, tuple[Signature, str]] = field(default_factory=dict)  # suffix -> (state, reason)
    refusal: str = ""
    not_before: float = 0.0
    is_gone: bool = False
    is_settling: bool = False  # at the last poll, a sidecar was being written or not yet sent

    def is_pending(self, now: float) -> bool:
        """Return whether a sidecar is about to be published, as opposed to waiting for a retry."""
        return self.is_settling and self.not_before <= now


class Sidecars:
    """The sidecars of one `share:` entry."""

    def __init__(
        self,
        share: ShareFolder,
        engine: Engine,
        publish: Callable[[Sequence[Publication]], Awaitable[Sequence[Outcome]]],
        workers: Workers,
        skipped: Skipped,
        is_delivered: Callable[[Path, Signature], bool],
    ) -> None:
        self._share = share
        self._query = engine.core.query
        self._node = engine.core.name
        self._is_gossip_key = engine.is_gossip_key
        self._publish = publish
        self._workers = workers
        self._skipped = skipped
        self._is_delivered = is_delivered
        entry = f"{share.kind} {share.folder} {share.match} {share.as_}"
        self._staging = engine.store.data / BUNDLES / hash_bytes(os.fsencode(entry))[:8].hex()
        self._files: dict[ArtifactKey, _PublishedFile] = {}
        self._wake = trio.Event()
        self._tree: Tree | None = None
        self._event_at = -math.inf
        self._may_have_sidecars = bool(share.sidecars)  # Until then, rare polls only forget deleted files.
        self._all_at = 0.0  # when to poll all files again
        self._all_polled_at = -math.inf  # when the last completed poll of all files began

    def listen_to(self, tree: Tree) -> None:
        """Poll only rarely while the events of this tree show that no sidecar is being written."""
        self._tree = tree
        tree.events.listeners.append(self._on_event)

    def _on_event(self, path: str, is_save: bool) -> None:
        if path.endswith(self._share.sidecars):
            self._event_at = trio.current_time()
            self._wake.set()

    def _poll_interval(self, now: float) -> float:
        if not self._may_have_sidecars:
            return _PRUNE_SECONDS
        if self._tree is None or not self._tree.listing.has_all_events or now < self._event_at + _NEW_SECONDS:
            return _POLL_SECONDS
        is_pending = any(file.is_settling or now < file.not_before for file in self._files.values())
        return _POLL_SECONDS if is_pending else _IDLE_POLL_SECONDS

    def published(self, name: str, signature: Signature, record: Record) -> None:
        """Note that the file `name`, while it has this signature, is the content of `record`."""
        if record.is_folder:
            return
        path = self._share.folder / name
        self._files[record.key] = _PublishedFile(path, signature, record, trio.current_time())
        self._may_have_sidecars |= name.endswith(CHECKSUMS)
        if self._may_have_sidecars:
            self._wake.set()

    def unchanged(self, files: Mapping[str, Signature]) -> None:
        """Like `published`, for the files that were published before this peer started."""
        for name, signature in files.items():
            record = self._query.record(ArtifactKey(self._share.kind, self._node, name))
            # After a rollback or a restore, the file and its sidecars are of another version.
            if record is not None and not (is_rollback(record) or self._query.is_overtaken(record.key)):
                self.published(name, signature, record)

    async def flush(self) -> None:
        """Return once the sidecars that exist now are published, or have failed."""
        if not self._may_have_sidecars:
            return
        began = trio.current_time()
        while self._all_polled_at < began or any(one.is_pending(began) for one in self._files.values()):
            self._all_at = 0.0
            self._wake.set()
            await trio.sleep(_FLUSH_POLL)

    async def run(self) -> None:
        """Poll and publish until cancelled."""
        prune_at = trio.current_time() + _PRUNE_SECONDS
        while True:
            self._wake = trio.Event()
            started = trio.current_time()
            files = [one for one in self._files.values() if started >= one.not_before]
            polls_all = started >= self._all_at
            if not polls_all:
                files = [one for one in files if started < one.since + _NEW_SECONDS]
            ready = await self._workers.call(partial(self._poll, files)) if files else []
            spent = trio.current_time() - started
            for first in range(0, len(ready), _BATCH):
                await self._send(ready[first : first + _BATCH])
            if polls_all:
                self._all_at, self._all_polled_at = started + spent / _MAX_POLL_DUTY, started
            self._files = {key: one for key, one in self._files.items() if not one.is_gone}
            self._report()
            if started >= prune_at:
                prune_at = started + _PRUNE_SECONDS
                await self._workers.call(partial(self._prune, {self._staged(key) for key in self._files}))
            await trio.sleep(4 * spent)
            with trio.move_on_after(self._poll_interval(started)):
                await self._wake.wait()

    def _report(self) -> None:
        found: dict[str, str] = {}
        for file in self._files.values():
            if len(found) < MAX_SKIPPED and (file.problems or file.refusal):
                refused = dict.fromkeys(file.sent if file.refusal else (), file.refusal)
                found |= {f"{file.path}{suffix}": why for suffix, why in (refused | file.problems).items()}
        self._skipped.update(self, found)

    # --- in a thread ------------------------------------------------------------------------------

    def follow(self, name: str, signature: Signature) -> bool:
        """Return whether a sidecar was written after this state of a file, which is therefore finished."""
        for suffix in self._share.sidecars:
            with suppress(OSError):
                path = self._share.folder / f"{name}{suffix}"
                sidecar = Signature.of(path.stat())
                if sidecar.mtime > signature.mtime and not self._is_delivered(_resolved(path), sidecar):
                    return True
        return False

    def _poll(self, files: list[_PublishedFile]) -> list[tuple[_PublishedFile, dict[str, Signature]]]:
        """Return the files with a sidecar that was not sent, each with all its sidecars that may be."""
        ready = []
        for file in files:
            found: dict[str, Signature] | None = {}
            try:
                if Signature.of(file.path.stat()) == file.signature:
                    found = self._sidecars_of(file)
                else:
                    file.problems = {}  # It is being replaced, and is noted again when it has been published.
            except OSError as error:
                file.is_gone = isinstance(error, FileNotFoundError)
            file.is_settling = found is None or bool(found and not found.items() <= file.sent.items())
            # Deleting a sidecar, like deleting a file, withdraws nothing.
            if found and not found.items() <= file.sent.items():
                ready.append((file, found))
        return ready

    def _sidecars_of(self, file: _PublishedFile) -> dict[str, Signature] | None:
        """Return the sidecars that belong to the file's content; None while one is being written."""
        found, problems, settle = {}, {}, self._share.settle_seconds
        for suffix in (*self._share.sidecars, *self._checksums_of(file.record.key)):
            path = Path(f"{file.path}{suffix}")
            try:
                state = path.stat()
            except OSError:
                continue
            signature = Signature.of(state)
            if not stat.S_ISREG(state.st_mode):
                continue
            if suffix in file.secrets and file.secrets[suffix][0] == signature:
                problems[suffix] = file.secrets[suffix][1]
                continue
            if signature != file.sent.get(suffix):
                if signature.mtime < file.signature.mtime and not self._went_with(file, suffix, signature):
                    # Until the file has settled, its writer may be about to replace the sidecar.
                    if _age(file.signature.ctime) >= settle:
                        problems[suffix] = f"it is older than {file.path.name}; write it after that file"
                    continue
                if self._is_delivered(path.resolve(), signature):
                    continue
                # A shell creates an empty file long before `sha256sum` writes to it. A sidecar that changes
                # may have been written for the next version of the file, which is about to follow.
                slow = not signature.size or suffix in file.sent
                if _age(signature.ctime) < (settle if slow else min(settle, _QUIET_SECONDS)):
                    return None
                if (suffix, signature) not in file.fits:
                    file.fits = {one: fits for one, fits in file.fits.items() if one[0] != suffix}
                    file.fits[suffix, signature] = self._fits(file, suffix, signature)
                if not file.fits[suffix, signature]:
                    problems[suffix] = f"it belongs to another content of {file.path.name}; write it again"
                    continue
            found[suffix] = signature
        # A checksum file that is left out here still travels under its own name.
        file.problems = {suffix: why for suffix, why in problems.items() if suffix in self._share.sidecars}
        return found

    def _checksums_of(self, key: ArtifactKey) -> list[str]:
        suffixes = CHECKSUMS if self._share.mirrors_models else ()
        return [suffix for suffix in suffixes if key._replace(name=key.name + suffix) in self._files]

    def _fits(self, file: _PublishedFile, suffix: str, signature: Signature) -> bool:
        """Return whether a sidecar whose time is late enough describes the file's content."""
        if signature.ctime > file.signature.ctime:
            return True  # It was written or moved here after the file.
        if suffix in CHECKSUMS and file.signature.ctime > file.signature.mtime:
            digest = hashlib.new(suffix[1:], usedforsecurity=False)
            with Path(f"{file.path}{suffix}").open("rb") as sidecar:
                stated = re.findall(
                    rb"\b[0-9a-f]{%d}\b" % (2 * digest.digest_size), sidecar.read(4096).lower()
                )
            if stated:
                with file.path.open("rb") as content:
                    while block := content.read(1 << 20):
                        digest.update(block)
                return digest.hexdigest().encode() in stated
        *then, root = self._bundled(file.record.key).get(suffix, [""])
        return then != list(signature.identity()) or root == file.record.root.hex()

    def _went_with(self, file: _PublishedFile, suffix: str, signature: Signature) -> bool:
        """Return whether a sidecar was bundled with this content, which the user has since copied back."""
        return self._bundled(file.record.key).get(suffix) == [*signature.identity(), file.record.root.hex()]

    def _bundled(self, key: ArtifactKey) -> dict[str, list[int | str]]:
        """Return, by suffix, the identity of the sidecar that was last bundled, and then its file's root."""
        with suppress(OSError, ValueError):
            return dict(json.loads(self._staged(key).with_suffix(".json").read_text()))
        return {}

    def _staged(self, key: ArtifactKey) -> Path:
        return self._staging / f"{key.hash[:16].hex()}.zip"

    def _stage(self, file: _PublishedFile, found: dict[str, Signature]) -> Path | None:
        """Write a file's bundle and return its path; None if anything has changed, or has a secret."""
        if sum(signature.size for signature in found.values()) > _MAX_SIDECAR_BYTES:
            raise ArtifactRefused(f"the sidecars of {file.record.name} exceed {MAX_BUNDLE_BYTES >> 20} MiB")
        contents = {}
        for suffix, signature in found.items():
            flags = os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC
            with os.fdopen(
                open_inside(self._share.folder, Path(f"{file.path}{suffix}"), flags), "rb"
            ) as sidecar:
                contents[suffix] = sidecar.read(signature.size)
                if Signature.of(os.fstat(sidecar.fileno())) != signature:
                    return None
            # The publisher does not search a zip. The next poll bundles the other sidecars.
            scope = secret_scope(self._share.kind, file.record.name + suffix, Path(f"{file.path}{suffix}"))
            if secret := search_bytes(contents[suffix], scope, self._is_gossip_key):
                file.secrets[suffix] = signature, secret.reason
                return None
        if Signature.of(file.path.stat()) != file.signature:
            return None
        packed, staged = pack(contents), self._staged(file.record.key)
        self._staging.mkdir(parents=True, exist_ok=True)
        temporary, before = self._staging / "bundle.tmp", self._bundled(file.record.key)
        now = before | {suffix: [*one.identity(), file.record.root.hex()] for suffix, one in found.items()}
        if now != before:
            temporary.write_text(json.dumps(now))
            temporary.rename(staged.with_suffix(".json"))
        with suppress(FileNotFoundError):
            if staged.read_bytes() == packed:
                return staged
        temporary.write_bytes(packed)
        set_mtime(temporary, max(signature.mtime for signature in found.values()))
        return temporary.rename(staged)

    def _prune(self, needed: set[Path]) -> None:
        """Delete the bundles of files that are gone."""
        with suppress(OSError):
            for path in list(self._staging.iterdir()):
                if path.with_suffix(".zip") not in needed:
                    path.unlink()

    # --- publishing -------------------------------------------------------------------------------

    async def _send(self, ready: list[tuple[_PublishedFile, dict[str, Signature]]]) -> None:
        sending, batch = [], []
        for file, found in ready:
            try:
                staged = await self._workers.call(partial(self._stage, file, found))
            except (OSError, ArtifactRefused) as error:
                self._note(file, found, error)
                continue
            record = self._query.record(file.record.key)
            if record is None or record.root != file.record.root or self._query.unlisted(record):
                file.not_before = trio.current_time() + _NEW_SECONDS  # withdrawn, expired or rolled back
            elif staged is not None:
                sending.append((file, found))
                batch.append(self._publication(record, staged))
        for (file, found), outcome in zip(sending, await self._publish(batch) if batch else (), strict=True):
            self._note(file, found, outcome)

    def _publication(self, record: Record, staged: Path) -> Publication:
        key, terms = bundle_key(record.key), bundle_attrs(VersionAttributes(), record.attrs)
        before = self._query.record(key)
        metadata = bundle_metadata(record, are_listed=not self._share.sidecars)
        return Publication(
            key.kind,
            staged,
            key.name,
            {label: value for label, value in metadata.items() if label not in (ROLLBACK_OF, ROLLBACK_OVER)},
            replace=True,
            revive=before is None or bool(self._query.unlisted(before)) or not belongs_to(before, record),
            versions=terms.versions if terms.versions > 1 else 0,
            lifetime=0 if terms.pinned else terms.lifetime,
        )

    def _note(self, file: _PublishedFile, found: dict[str, Signature], outcome: Outcome) -> None:
        if isinstance(outcome, OSError | StoreError | TimedOut):
            file.not_before = trio.current_time() + _RETRY_SECONDS
            why = reason(outcome) if isinstance(outcome, OSError) else outcome
            file.problems = dict.fromkeys(found, f"it cannot be bundled now: {why}")
        else:
            file.sent, file.refusal = found, str(outcome) if isinstance(outcome, Exception) else ""


def _resolved(path: Path) -> Path:
    return path.parent.resolve() / path.name


def _age(time_ns: int) -> float:
    """Return the seconds between a file time and now; a file server's clock may be ahead of ours."""
    return abs(wall_time() - time_ns / 1e9)
