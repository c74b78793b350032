"""What a delivery folder remembers of a path, and the rules that depend on nothing else."""

from functools import cache
from io import BytesIO
from typing import Final, NamedTuple

from ringgossip._base.remainder_names import source_name
from ringgossip._base.signature import Signature
from ringgossip.content import folders
from ringgossip.content.chunks import hash_stream
from ringgossip.content.manifest import Manifest
from ringgossip.content.named_paths import link_text
from ringgossip.content.order import is_older, position
from ringgossip.content.pointers import taken_mark, target_of
from ringgossip.content.record import FILE_EPOCH, ArtifactKey, Record
from ringgossip.kinds import KINDS
from ringgossip.protocol.catalog.rollback import is_rollback

Files = tuple[folders.Entry, ...]

UNVERIFIED: Final = Signature(0, 0, 0, 0)  # of an entry that was rebuilt; it matches no file
_CHUNK_BYTES: Final = 1 << 20  # for contents that have no record
_MAX_TAKEN: Final = 100  # contents that are remembered for one path of an inbox


class Content(NamedTuple):
    """What is at a path: a symlink to `target`, or else a file or folder with this root (in hex)."""

    root: str = ""
    size: int = 0
    chunk_size: int = _CHUNK_BYTES
    is_folder: bool = False
    target: str = ""
    # A database's published header, in hex. With it, a reader's switch to WAL mode is no modification.
    header: str = ""
    files: Files | None = None  # of a folder, in which only these are ours. None: all are.
    # If `exclude` has left entries of a folder out: the root of the rest, in hex, whose size `size` then is.
    part: str = ""

    @classmethod
    def of(cls, record: Record, header: bytes = b"") -> Content:
        """Return the content of a version."""
        link = link_text(record)
        return cls(record.root.hex(), record.size, record.chunk_size, record.is_folder, link, header.hex())

    @classmethod
    def of_bytes(cls, data: bytes, chunk_size: int = _CHUNK_BYTES) -> Content:
        """Return the content of a file that holds `data`."""
        hashes = hash_stream(BytesIO(data), len(data), chunk_size)
        return cls(Manifest(len(data), chunk_size, hashes).root.hex(), len(data), chunk_size)


@cache
def _empty_root(chunk_size: int) -> str:
    return Content.of_bytes(b"", chunk_size).root


class DeliveredPath(NamedTuple):
    """One delivered path."""

    key: ArtifactKey
    sequence: int = 0  # 0 until the first delivery is complete
    stamp: int = -1
    # What the path holds. During a replacement both the old and the new content are listed. Empty for a
    # user's file that happens to be this version: it is watched, but not ours.
    contents: tuple[Content, ...] = ()
    signature: Signature | None = None  # Saves hashing an untouched file; None during a replacement.
    subject: str = ""  # for a sidecar: the path of its file
    run_due: bool = False  # The rule's command has not run to its end since this delivery.
    saved_ns: int = 0  # the time of its `position`
    taken: tuple[str, ...] = ()  # With `once`: each root (and `target`) that a program took from here.
    placing: int = 0  # With `once`, during a replacement: the inode of the staged content.
    target: str = ""  # for a pointer: `Target.text`
    epoch: str = ""  # of a file that may be appended to
    appending: int = 0  # During an append, from the first to the last of `contents`: the file's inode.
    root: str = ""  # of this version, in hex
    is_away: bool = False  # A program deleted it from a mirrored folder. What is left of it is still ours.
    prefixes: tuple[str, ...] = ()  # the roots of other authors' logs with which this one begins
    displaced: int = 0  # While the first of `contents`, a folder, is replaced or removed: its inode.
    additions: Signature | None = None  # of a removed folder, in which programs' own files have stayed
    began_at: int = 0  # tells the files of games under one name apart: see `VersionAttributes`

    @classmethod
    def of(cls, record: Record) -> DeliveredPath:
        """Return the entry of a version, without any content."""
        target = "" if (named := target_of(record)) is None else named.text
        entry = cls(record.key, record.sequence, record.stamp, target=target, root=record.root.hex())
        entry = entry._replace(began_at=record.attrs.began_at)
        return entry._replace(saved_ns=position(record)[0] * 10**6, epoch=epoch_of(record))

    def after_delivery(self, record: Record, content: Content, signature: Signature | None) -> DeliveredPath:
        """Return the path's entry once `record` is there."""
        after = DeliveredPath.of(record)
        after = after._replace(contents=(content,), signature=signature, run_due=self.run_due)
        taken = tuple(mark for mark in self.taken if mark != taken_mark(record))
        return after._replace(taken=taken, prefixes=self.prefixes if after.root == self.root else ())

    def after_taking(self, root: str) -> DeliveredPath:
        """Return the entry of an inbox's path once a program has taken this content."""
        mark = root + self.target  # A marker has one content for all targets.
        taken = (*(earlier for earlier in self.taken if earlier != mark), mark)[-_MAX_TAKEN:]
        return self._replace(contents=(), signature=None, taken=taken, placing=0, target="")

    def was_taken(self, record: Record) -> bool:
        """Return whether a program took or deleted a version's content, and its name has not ended since."""
        has_ended = record.key == self.key and self.sequence <= record.attrs.since
        marks = [self.root + self.target] if self.is_away else self.taken_before(record)
        return taken_mark(record) in marks and not has_ended

    def taken_before(self, latest: Record) -> tuple[str, ...]:
        """Return `taken`, without the content of `latest` if that is a rollback which has yet to arrive.

        An evaluator has taken the good model, and then the bad one. It must get the good one again, once.
        """
        if not is_rollback(latest) or not is_older(self, latest):
            return self.taken
        is_signed_again = (self.root, self.saved_ns) == (latest.root.hex(), position(latest)[0] * 10**6)
        if is_signed_again:  # as for a pin
            return self.taken
        return tuple(mark for mark in self.taken if mark != taken_mark(latest))

    def holds(self, record: Record) -> bool:
        """Return whether a version's content was, or is being, put there."""
        return any(content.root == record.root.hex() for content in self.contents)

    def was_delivered(self, record: Record) -> bool:
        """Return whether a version's content is there, or a program has taken it."""
        return self.holds(record) or self.was_taken(record)

    @property
    def is_marker(self) -> bool:
        """Whether the path holds an empty file among models. A link has no size, so its root decides."""
        kind = KINDS[self.key.kind]
        return kind.has_checkpoints and self.root == _empty_root(kind.chunk_size)

    def is_of(self, kind: str, name: str) -> bool:
        """Return whether this is the entry of a file or folder with this name, by any author."""
        ours = (self.key.kind, source_name(self.key.name).removesuffix("/"))
        return not self.subject and ours == (kind, source_name(name).removesuffix("/"))

    @property
    def is_link(self) -> bool:
        """Whether the path is, or is about to be, a symlink to a replica. An author's link is relative."""
        return any(content.target.startswith("/") for content in self.contents)


class Entries(dict[str, DeliveredPath]):
    """The entries of one folder, by relative path. One thread calls `put` and `forget`; any may read."""

    def __init__(self) -> None:
        self._index: dict[tuple[str, str], set[str]] = {}  # the paths that have each of the `_labels`
        self.present = 0  # how many paths have a file or folder

    def put(self, path: str, entry: DeliveredPath) -> None:
        self._relabel(path, entry)
        self[path] = entry

    def forget(self, path: str) -> None:
        self._relabel(path, None)
        del self[path]

    def _relabel(self, path: str, entry: DeliveredPath | None) -> None:
        self.present += _is_present(entry) - _is_present(self.get(path))
        before, after = _labels(path, self.get(path)), _labels(path, entry)
        for label in after - before:
            self._index.setdefault(label, set()).add(path)
        for label in before - after:
            self._index[label].remove(path)
            if not self._index[label]:
                del self._index[label]

    def sidecars(self, path: str) -> list[str]:
        """Return the paths of the sidecars that were delivered with `path`."""
        return sorted(self._index.get(("subject", path), ()))

    def pointers(self, kind: str, name: str) -> list[DeliveredPath]:
        """Return the pointers to any content of a name."""
        return list(filter(None, map(self.get, sorted(self._index.get(("target", f"{kind}/{name}"), ())))))

    def users_models(self) -> list[str]:
        """Return the paths at which a user's own file or symlink stands in for a model file."""
        return sorted(self._index.get(("users", "model"), ()))

    def paths_of(self, key: ArtifactKey) -> list[str]:
        """Return the paths that have a version of an artifact of games."""
        paths = (*_usual_paths(key), *sorted(self._index.get(("key", key.text), ())))
        return [
            path for path in paths if (entry := self.get(path)) and entry.key == key and not entry.subject
        ]

    def with_root(self, root: str) -> list[DeliveredPath]:
        """Return the entries of the versions with this content."""
        return list(filter(None, map(self.get, list(self._index.get(("root", root), ())))))


def _usual_paths(key: ArtifactKey) -> tuple[str, str]:
    return key.name, f"{key.origin}/{key.name}"


def _is_present(entry: DeliveredPath | None) -> bool:
    return entry is not None and bool(entry.contents or entry.signature) and not entry.is_away


def _labels(path: str, entry: DeliveredPath | None) -> set[tuple[str, str]]:
    if entry is None or entry.is_away:
        return set()
    labels = {"subject": entry.subject, "target": entry.target.rpartition("@")[0], "root": entry.root}
    if (
        KINDS[entry.key.kind].has_checkpoints
        and entry.signature
        and not (entry.contents or entry.key.name.endswith("/"))
    ):
        labels["users"] = "model"
    if KINDS[entry.key.kind].rescues_games and not entry.subject and path not in _usual_paths(entry.key):
        labels["key"] = entry.key.text
    return {label for label in labels.items() if label[1]}


def epoch_of(record: Record) -> str:
    """Return what the versions of a file share while it only grows; empty if it is never appended to."""
    may_grow = KINDS[record.kind].appends and target_of(record) is None
    return str(record.metadata.get(FILE_EPOCH, "")) if may_grow else ""


def may_append(delivered: DeliveredPath, record: Record, once: bool) -> bool:
    """Return whether `record` may extend the delivered file in place, instead of replacing it."""
    epoch = epoch_of(record)
    return bool(epoch) and not once and (delivered.key, delivered.epoch) == (record.key, epoch)
