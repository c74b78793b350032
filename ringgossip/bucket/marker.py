"""The identity of a bucket: an unmounted disk, or another cluster's bucket, must not pass for ours.

A marker is the object `identity/AUTHORITY-ID`; only its key matters. Some stores ignore or refuse conditional
writes, so nodes that race each create a marker of their own. None is overwritten, and the lowest id counts.

    the bucket has                      a node that has used it     any other node
    the marker that the node remembers  uses it
    another marker of our authority     refuses                     uses it
    only markers of other authorities   refuses                     refuses
    no marker                           refuses                     adopts it, if empty or a record is ours

A node that was restored from its keys remembers no marker. Until it has heard from a member, it adopts no
empty bucket: it would conclude that the cluster has no data.

The user accepts a change by creating the marker that the refusal names. Its id is derived from the remembered
one, so one object convinces all nodes, and only once.
"""

import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final, Protocol

from ringgossip.bucket import layout
from ringgossip.bucket.backend import BucketError, Missing, Refused, listing
from ringgossip.bucket.index import Damaged, Index
from ringgossip.bucket.rules import jobs
from ringgossip.bucket.rules.jobs import Failed, FailureSource, Job, Result, Scanned
from ringgossip.content.chunks import hash_bytes
from ringgossip.errors import OperationFailed
from ringgossip.identity.files import write_atomic

_ID: Final = "[0-9a-f]{16}"
_KEY: Final = re.compile(f"{layout.IDENTITY}/({_ID})-({_ID})")
_TEXT: Final = b"ringgossip recognises this bucket by the name of this object. Do not delete it.\n"
_UNKNOWN: Final = "unknown"  # in place of an id: this node has used the bucket, but knows no marker
_GONE: Final = "its marker is gone, so it may be unmounted or emptied"


class Memory(Protocol):
    """Keeps a marker's id across restarts; it is empty if this node has never used the bucket."""

    marker_id: str


class FileMemory:
    """The `Memory` of a real peer: one file for each bucket address, beside the uploader's caches."""

    def __init__(self, folder: Path, address: str) -> None:
        self._path = folder / f"{_digest(address.encode())}.marker"

    @property
    def marker_id(self) -> str:
        try:
            text = self._path.read_text("ascii", "replace")
        except FileNotFoundError:
            suffixes = {path.suffix for path in self._path.parent.glob("*")}
            # A release without markers left only its caches.
            return _UNKNOWN if ".hashes" in suffixes and ".marker" not in suffixes else ""
        except OSError:
            return _UNKNOWN
        return text if re.fullmatch(_ID, text) else _UNKNOWN

    @marker_id.setter
    def marker_id(self, id_: str) -> None:
        # A full disk must not stop uploads. The next scan tries again.
        with suppress(OSError):
            self._path.parent.mkdir(exist_ok=True)
            write_atomic(self._path, id_.encode(), 0o600)


def has_used_a_bucket(folder: Path) -> bool:
    """Return whether a `FileMemory` in this folder remembers any marker."""
    return any(folder.glob("*.marker"))


class _Foreign(BucketError):
    """The bucket answers, but is not the one that this node may use."""


class Marker:
    """Lets jobs write to a bucket, and report what it has, only while it is ours."""

    def __init__(
        self,
        index: Index,
        authority: bytes,
        memory: Memory,
        writes: bool,
        seed: bytes,
        expects_data: Callable[[], bool] = lambda: False,
    ) -> None:
        """`authority` is its public key. `seed` is random, and gives the id of a marker that we create."""
        self._index = index
        self._backend = index.backend
        self._authority = _digest(authority)
        self._memory = memory
        self._writes = writes
        self._expects_data = expects_data
        self._new_id = _digest(seed)
        self._id = ""  # empty while the bucket has no marker, and we cannot create one
        self._invalid: set[layout.RecordObject] = set()  # record objects that this cluster did not sign

    def guarded(self, job: Job, run: Callable[[], Result]) -> Result:
        """Return the result of `run`, which performs `job`, or `Failed` if the bucket is not ours."""
        try:
            if isinstance(job, jobs.Scan):
                self._identify(must_mark=False)
            elif _may_write(job) and self._id:
                self._check()
            elif _may_write(job):
                self._identify(must_mark=True)
            result = run()
            if self._id and _says_what_is_stored(job, result):
                self._check()
        except OperationFailed as error:
            return Failed(FailureSource.BUCKET, str(error), is_foreign=isinstance(error, _Foreign))
        if isinstance(result, Scanned):
            is_own = self._id == self._new_id
            return replace(result, requests=result.requests + 1, marker=self._id, is_own_marker=is_own)
        return result + 1 if isinstance(result, int) else result

    def _key(self, id_: str) -> str:
        return f"{layout.IDENTITY}/{self._authority}-{id_}"

    def _refusal(self, why: str, known: str) -> _Foreign:
        key = self._key(_successor(known) if known else self._new_id)
        return _Foreign(
            f"{why}: mount the right disk or correct `bucket.url`; "
            f"to accept it as it is, create the empty file {key} in it"
        )

    def _check(self) -> None:
        try:
            self._backend.get(self._key(self._id), 0, 1)  # A tenth of the price of a listing.
        except Missing:
            if self._id not in self._listed(self._id):  # An archived marker is still listed.
                raise self._refusal(_GONE, self._id) from None

    def _listed(self, known: str) -> list[str]:
        """Return the ids of our authority's markers. Raises `_Foreign` if there are only others."""
        keys = (_KEY.fullmatch(one.key) for one in listing(self._backend, layout.IDENTITY))
        markers = list(filter(None, keys))
        ours = [one[2] for one in markers if one[1] == self._authority]
        if markers and not ours:
            raise self._refusal("its marker is another cluster's", known)
        return ours

    def _identify(self, must_mark: bool) -> None:
        """Apply the table above, and remember the id that the bucket lists."""
        remembered = self._memory.marker_id
        known = self._id or ("" if remembered == _UNKNOWN else remembered)
        ids = self._listed(known)
        if known and known not in ids and _successor(known) not in ids:
            raise self._refusal("its marker is not the one that this node knows" if ids else _GONE, known)
        if not ids:
            self._require_adoptable(was_used=bool(remembered))
            if not self._writes:
                return
            try:
                self._index.put(self._key(self._new_id), _TEXT)
            except BucketError, Refused:
                if must_mark:
                    raise
                return  # Read-only keys can still read.
            if not (ids := self._listed(known)):
                raise BucketError("it does not list the marker that was just written")
        self._id = min(ids)
        if self._id != remembered:
            self._memory.marker_id = self._id

    def _require_adoptable(self, was_used: bool) -> None:
        is_empty = True
        for listed in listing(self._backend, layout.RECORDS):
            stored = layout.RecordObject.parse(listed.key, listed.modified)
            if stored is None or stored.form is layout.ObjectFormat.PATCH:  # Its base has the same signer.
                continue
            is_empty = False
            try:
                if stored not in self._invalid:
                    self._index.read(stored)
                    return
            except Damaged as damage:
                if not damage.unreadable:
                    self._invalid.add(stored)
        if not is_empty:
            raise self._refusal("it has no marker, and none of its records is this cluster's", "")
        if was_used:
            raise self._refusal("it is empty, although this node has uploaded before", "")
        if self._expects_data():
            raise self._refusal("it is empty, although this node was restored from a backup", "")


def _digest(data: bytes) -> str:
    return hash_bytes(data)[:8].hex()


def _successor(id_: str) -> str:
    """Return the id of the marker by which the user accepts another bucket in place of this one."""
    return _digest(id_.encode())


def _may_write(job: Job) -> bool:
    if isinstance(job, jobs.Announce):
        return bool(job.meta or job.orders)
    return isinstance(job, jobs.Upload | jobs.Rebase | jobs.Prune)


def _says_what_is_stored(job: Job, result: Result) -> bool:
    if isinstance(result, Failed):
        return result.cause is FailureSource.OBJECT
    return isinstance(job, jobs.Upload | jobs.Describe | jobs.Audit | jobs.Verify)
