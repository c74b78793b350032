"""Compare the files of one shared folder with the versions that the cluster already has.

A scan finds `best.pt`, but cannot see whether the file is new, is published already, or is a leftover. The
catalog shows that, so this module compares its records with the results of the scans, in `settling.seen`.

A name with a final slash, such as `step-100/`, is a folder that is published as one version.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from posixpath import basename
from typing import Final

from ringgossip._base.signature import Signature
from ringgossip.config import ShareFolder
from ringgossip.content.kinds.distcp import METADATA
from ringgossip.content.named_paths import NAMED_PATH, link_text, named_path
from ringgossip.content.order import folders_above, is_mirrored, pattern_of
from ringgossip.content.pointers import IS_SYMLINK, Target, target_of
from ringgossip.content.pruned import PRUNED_FROM, pruned_from
from ringgossip.content.record import ArtifactKey, Record, without_epoch
from ringgossip.content.sidecars import is_bundle
from ringgossip.content.user_metadata import with_facts
from ringgossip.folders.rules.sharing.overruled import OverruledFiles, overruled
from ringgossip.folders.rules.sharing.renames import Renames
from ringgossip.folders.rules.sharing.settling import Seen, Settling
from ringgossip.identity.certificate import allows
from ringgossip.problems import Problem, problem
from ringgossip.protocol.catalog.authorship import LEFTOVER_STAMP
from ringgossip.protocol.catalog.rollback import is_rollback
from ringgossip.protocol.peer import PeerCore
from ringgossip.protocol.replicas.holdings.required_copies import Purpose
from ringgossip.storage.published.reading import PublishedFile

_MAX_WARNINGS: Final = 5
_MAX_AHEAD: Final = 512  # unsent versions; above this, the publication of a backlog slows down
_NS_PER_MS: Final = 10**6  # File times are in nanoseconds, and `published_at` is in milliseconds.


class ShareRecords:
    """Our records of the files of one `share:`."""

    def __init__(self, share: ShareFolder, core: PeerCore) -> None:
        self.overruled = OverruledFiles(share, core)
        self.undated: set[str] = set()  # files from the first scan whose times say nothing about their age
        self.node = core.name
        self._share = share
        self._core = core
        self._query = core.query
        # Outdated files found at startup: artifact name -> (file name, our record at that time).
        self._leftovers: dict[str, tuple[str, Record]] = {}
        self._retried: dict[str, Record] = {}  # by file: the version for which `accept_overrides` retried it
        self._last_models: dict[str, Record] = {}  # by pattern
        self._own_folders: set[str] = set()  # subfolders published from this folder, also before startup
        self._mtimes: dict[str, int] = {}  # of each model that the folder has had since startup

    def _record(self, name: str) -> Record | None:
        """Return our newest record of a name, even if the name has ended."""
        return self._query.record(ArtifactKey(self._share.kind, self._core.name, name))

    def listed(self, name: str) -> Record | None:
        """Return our record of a name, unless it has ended."""
        key = ArtifactKey(self._share.kind, self._core.name, name)
        return None if self._query.is_unlisted(key) else self._query.record(key)

    def mirrored(self) -> Iterator[Record]:
        """Yield the listed files of this kind that any node has published from a `mirror: true` folder.

        Rollbacks and bundles of sidecars (small files that accompany another) are left out.
        """
        listed = filter(is_mirrored, self._query.listed(self._share.kind))
        return (record for record in listed if not (is_bundle(record) or is_rollback(record)))

    def holders_of_all(self, records: list[Record]) -> list[str]:
        """Return the other nodes that have all these versions, or later ones."""
        holders = set.intersection(*(set(self._query.holders_of_this_or_later(record)) for record in records))
        return sorted(filter(None, map(self._query.name_of, holders - {self._core.me})))

    def counting(self, name: str) -> Record | None:
        """Return the version of a name that counts for readers: the latest one by any author."""
        return self._query.latest(self._share.kind, name)

    def is_counting(self, name: str) -> bool:
        """Return whether the latest version of a name was published from a file of ours."""
        record = self.counting(name)
        return record is not None and record.origin == self._core.name and not is_rollback(record)

    def is_leftover(self, name: str) -> bool:
        """Return whether our version of a name was published as a leftover, which a `touch` confirms."""
        record = self.listed(name)
        return record is not None and record.stamp == LEFTOVER_STAMP

    def has_ended(self, name: str) -> bool:
        """Return whether a name was published, and no author lists it any more."""
        records = self._query.named(self._share.kind, name)
        return bool(records) and all(map(self._query.unlisted, records))

    def predecessor(self, name: str) -> Record | None:
        """Return the version with which a new save of a model is compared to detect truncation.

        For a new file name, that is the last model whose path differs only in numbers or ids.
        """
        if name.endswith("/"):
            return self.listed(name)  # `Authorship` and `Mirror` compare it with other authors and names.
        return self._query.latest(self._share.kind, name) or self._last_models.get(pattern_of(name))

    def whole_version(self, name: str, settling: Settling) -> int:
        """Return the sequence of the version of which a folder is the pruned rest; 0 if it is a save."""
        record = self.listed(name) if name.endswith("/") else None
        if record is None:
            return 0
        if name in settling.prunings:
            return pruned_from(record) or record.sequence
        # `chmod -R` has a folder published again, and must not turn it into a save.
        return pruned_from(record) if settling.modified(name) == record.attrs.modified_ns else 0

    def is_from_elsewhere(self, name: str) -> bool:
        """Return whether our version of a checkpoint folder was not published from this shared folder."""
        return name not in self._own_folders

    def has_version_of(self, name: str, modified_ns: int) -> bool:
        """Return whether we list a version of a name with this mtime, such as one from `publish`.

        Return False for a checkpoint folder that a scan has published. Such a folder's record has
        `parts`, a summary of its files.
        """
        record = self.listed(name)
        return record is not None and record.attrs.modified_ns == modified_ns and not record.attrs.parts

    def accept_overrides(self, settling: Settling) -> None:
        """Stop withholding the files that the user has since sent with `publish`.

        A file that was only held back is marked as done. One that was refused as the remains of an
        interrupted save is tried again, once for each such version. That compares its content: after a power
        failure, a file of zeros may have the same mtime as the intact version.
        """
        # Files that were refused, were saved with a truncated one, or belong to an unfinished save.
        for name in (*settling.refused, *settling.held, *settling.unfinished):
            seen = settling.seen.get(name)
            artifact = self._share.name_of(name)
            record = self.listed(artifact)
            if seen is None or record is None or not self.has_version_of(artifact, settling.modified(name)):
                continue
            if seen.is_truncated and name in settling.refused:
                if self._retried.get(name) != record:
                    self._retried[name] = record
                    settling.try_again(name)
            elif record.size == seen.signature.size and name not in settling.refused:
                seen.done = seen.signature
        self._retried = {name: record for name, record in self._retried.items() if name in settling.refused}

    def forget_changed_leftovers(self, settling: Settling) -> None:
        """Stop reporting the leftovers that are deleted or replaced, perhaps by another node's version."""
        for name, (file, _) in list(self._leftovers.items()):
            seen = settling.seen.get(file)
            if seen is None or not seen.preexisting:
                del self._leftovers[name]

    def _unresolved_leftovers(self) -> Iterator[tuple[str, Record]]:
        """Yield each leftover's file with our record of its name, unless the user has decided since.

        A save, a `publish`, a rollback and a withdrawal are such decisions. A pin is not, although it signs
        a new record too.
        """
        for name, (file, noted) in self._leftovers.items():
            record = self.listed(name)
            if record is not None and (record.root, record.stamp) == (noted.root, noted.stamp):
                yield file, record

    def unpublished_leftovers(self) -> Iterator[str]:
        """Yield the leftovers that may exist only here, except those that the user rejected by a rollback."""
        for file, record in self._unresolved_leftovers():
            # A stamp ranks the versions of a name. With the lowest, `LEFTOVER_STAMP`, the leftover itself was
            # published.
            if record.stamp != LEFTOVER_STAMP and not is_rollback(record):
                yield file

    def in_pieces(self) -> set[str]:
        """Return the folders that cannot become one version, because names inside them are listed."""
        return self._count_pieces().keys() - self.lone_metadata().keys()

    def _count_pieces(self) -> Counter[str]:
        """Return how many listed names each subfolder contains, at any depth."""
        records = self._query.listed(self._share.kind) if self._share.has_folders else ()
        return Counter(folder for record in records for folder in folders_above(record.name))

    def lone_metadata(self) -> dict[str, Record]:
        """Return, by folder, our `.metadata` files beside which nothing is listed.

        An old record may have that file of a distributed checkpoint, without its shards. The caller lets
        these records expire, so that each folder can be published as one version.
        """
        pieces = self._count_pieces() if self._share.mirrors_models else Counter()
        lone = {folder: self.listed(folder + METADATA) for folder in pieces if pieces[folder] == 1}
        return {folder: record for folder, record in lone.items() if record and not record.attrs.pinned}

    def has_single_metadata(self, folder: str) -> bool:
        """Return whether any node lists a folder's `.metadata` as a file of its own.

        Readers could then not receive the same folder as one version, so its files must be sent singly.
        """
        return self.counting(folder + METADATA) is not None

    def is_of_a_job(self, folder: str) -> bool:
        """Return whether a folder seems to be a checkpoint that several machines save together.

        `step-200/` does if single files in it are listed, or if a folder named like it, such as `step-100/`,
        was saved by several machines (`is_joint`).
        """
        steps = self._query.steps
        return bool(steps.inside(folder)) or any(step.is_joint for step in steps.like(folder).values())

    def has_other_author(self, name: str) -> bool:
        """Return whether another node lists a name, other than as the copy of a symlink's target."""
        theirs = (
            record for record in self._query.named(self._share.kind, name) if record.origin != self.node
        )
        return any(
            not self._query.unlisted(record) and IS_SYMLINK not in record.metadata for record in theirs
        )

    def may_be_our_part(self, name: str, first_shard: str) -> bool:
        """Return whether another machine may be writing the first shard of the model in this artifact.

        Some other node must have the right to publish it, and we must not have saved it in an earlier step.
        """
        kind = self._share.kind
        certificates = filter(
            None, (self._query.certificate(member.peer) for member in self._query.members())
        )
        if not any(
            other.name != self.node and allows(other.may, kind, first_shard) for other in certificates
        ):
            return False
        pattern = pattern_of(name)
        ours = (record.name for record in self.mirrored() if record.origin == self.node)
        alike = (other for other in ours if pattern_of(other) == pattern)
        return not any(other.endswith("/") or "-00001-of-" in other for other in alike)

    def whole_folders(self) -> set[str]:
        """Return the folders whose files we cannot publish singly, because we list them as one version."""
        records = self._query.listed(self._share.kind) if self._share.has_folders else ()
        return {record.name for record in records if record.is_folder and record.origin == self._core.name}

    def links(self) -> dict[str, str]:
        """Return the listed symlinks that travel as links, each with its target."""
        return {record.name: named_path(record) for record in self.mirrored() if link_text(record)}

    def joint_patterns(self) -> set[str]:
        """Return the patterns, such as `step-#/`, of the checkpoints that several machines save together.

        A symlink to such a folder is published as a link, because a copy would lack the other machines'
        files.
        """
        return {pattern_of(series[0].folder) for series in self._query.steps.jobs()}

    def adopt_if_published(
        self, name: str, source: PublishedFile, modified_ns: int, serves: Callable[[Record], bool]
    ) -> bool:
        """At startup, return whether a file that still has the signature of `source` needs no publication.

        `source` describes the file as it was last published. The file needs no publication if our record has
        the same content and metadata and this node still `serves` it, or if our record has other content and
        is newer than the file. In both cases, this also calls `published`.
        """
        if (record := self.listed(name)) is None:
            return False
        if source.root != record.root:
            # A version that is newer than the file came from a rollback on this node: keep it.
            is_done = record.attrs.published_at > modified_ns // _NS_PER_MS
        else:
            # The user may have edited `metadata:`, so rebuild the metadata that the file would get now, with
            # the `facts` that were read from it. Publication adds keys that are no real difference: the path
            # that a file such as `latest` refers to, the mark of a pruned folder, and the epoch, which
            # changes when a file of games is recreated.
            metadata = with_facts(self._share.metadata, source.facts)
            if path := named_path(record):
                metadata.setdefault(NAMED_PATH, path)
            if whole := pruned_from(record):
                metadata.setdefault(PRUNED_FROM, whole)
            is_done = without_epoch(record.metadata) == without_epoch(metadata) and serves(record)
        if is_done:
            self.published(name, record, is_leftover=source.root != record.root)
        return is_done

    def found_unchanged(
        self,
        settling: Settling,
        name: str,
        source: PublishedFile,
        serves: Callable[[Record], bool],
        now: float,
    ) -> None:
        """At startup, mark an unchanged file of self-play games as done if our version has its content."""
        record, signature = self.listed(name), source.signature
        if record is None or record.root != source.root or record.attrs.renamed:
            return
        if self.adopt_if_published(name, source, signature.mtime, serves):
            settling.restore(name, Seen(signature, now, done=signature, content=self.as_target(name)))

    def first_scan(
        self,
        settling: Settling,
        found: Mapping[str, Signature],
        sources: Mapping[str, PublishedFile],
        done: Collection[str],
        now: float,
    ) -> None:
        """Enter the files that were `found` at startup into `settling`. Those in `done` are published.

        `sources` are the files that earlier runs published from this folder. One that is missing may have
        been renamed while the peer was down, so it is passed to the detection of renames.
        """
        if self._share.kind == "models":
            self._last_models = {pattern_of(record.name): record for record in self._query.listed("models")}
        self._own_folders |= {name for name in sources if name.endswith("/")}
        # `scp` gives an old model a new mtime, so files from before a peer watched the folder are undated.
        self.undated -= self._saved_since_first_publication(settling, found, sources)
        ctimes = {signature.ctime for signature in found.values()}
        new_files = {(basename(name), found[name]) for name in found.keys() - sources.keys()}
        for name, source in sources.items():
            # If a scanned file still has this ctime, only a symlink to it was deleted. A rename would have
            # changed the ctime.
            may_be_renamed = name.endswith("/") or source.signature.ctime not in ctimes
            # Renaming a parent folder keeps the ctime, so look for the same file in another folder too.
            may_be_renamed |= (basename(name), source.signature) in new_files
            if name not in found and may_be_renamed and self.listed(name):
                settling.renames.disappeared(name, source.signature)
        if self._share.as_:
            # All files are versions of one name. Those that cannot be a new version count as published.
            done = found.keys() - self._possible_versions(settling, found)
        for name, signature in found.items():
            seen = Seen(signature, now, scans=0, done=signature if name in done else None, preexisting=True)
            if name in done and not self._share.as_:
                seen.content = self.as_target(name)
            settling.restore(name, seen)
            if self._share.kind == "models" and name not in done:
                self._mtimes[name] = settling.scanner.modified(name, signature)

    def _saved_since_first_publication(
        self, settling: Settling, found: Mapping[str, Signature], sources: Mapping[str, PublishedFile]
    ) -> set[str]:
        """Return the `undated` files that were modified after our first publication from this folder.

        A peer was watching the folder by then, so their mtimes can be trusted. An extended attribute of the
        folder normally says since when it is watched, but it may be missing.
        """
        ours = filter(None, map(self.listed, sources.keys() & found.keys() if self.undated else ()))
        since = min((record.attrs.published_at for record in ours), default=0) * _NS_PER_MS
        return {name for name in self.undated if 0 < since < settling.scanner.modified(name, found[name])}

    def _possible_versions(self, settling: Settling, found: Mapping[str, Signature]) -> list[str]:
        """With `as:`, all files are versions of one name. Return those that may be unpublished."""
        if not found:
            return []
        # Of several files with the same mtime, only the last in sort order can be the current version.
        by_time = {
            settling.scanner.modified(name, found[name]): name for name in settling.in_order(found, found)
        }
        record = self._record(self._share.name_of(next(iter(found))))
        if record is None or not record.withdrawn:
            return list(by_time.values())
        # The name has ended, and that record does not say which file was published last. Only the newest file
        # may be new. After a withdrawal, it must also be newer than the withdrawal. The time of an expiry
        # shows nothing, because the peer may have signed it just now.
        newest = max(by_time)
        is_new = record.attrs.expired or newest > record.attrs.published_at * _NS_PER_MS
        return [by_time[newest]] if is_new else []

    def target_then(self, name: str, modified_ns: int) -> Target | None:
        """Return the version that a pointer file, such as `latest.txt`, referred to when we published it.

        Return None unless our record of the pointer has this mtime.
        """
        record = self._record(name)
        return target_of(record) if record is not None and record.attrs.modified_ns == modified_ns else None

    def as_target(self, name: str) -> Target | None:
        """Return our version of a name in the form in which a pointer file refers to it; None without one."""
        record = self._record(name)
        return None if record is None else Target.of(record.kind, name, record.root.hex())

    def is_superseded(self, name: str, modified_ns: int) -> bool:
        """Return whether our version of `name` came from a source modified after this time."""
        record = self._record(name)
        if record is None:
            return False
        # Cap the source's mtime at its publication time. Otherwise a file dated in the future would make
        # every later file look outdated.
        return modified_ns < min(record.attrs.modified_ns, record.attrs.published_at * _NS_PER_MS)

    def published(self, file: str, record: Record, is_leftover: bool = False) -> None:
        """Note the record that a file was published with or, if `is_leftover`, that it did not displace."""
        if record.kind == "models":
            self._last_models[pattern_of(record.name)] = record
            self._mtimes[record.name] = 0 if is_leftover else record.attrs.modified_ns
        if record.attrs.parts:
            self._own_folders = set(filter(self.listed, self._own_folders)) | {record.name}
        if is_leftover or record.stamp == LEFTOVER_STAMP:
            self._leftovers[record.name] = file, record

    def check_overruled(self, name: str, *, is_touched: bool = False) -> None:
        """Have `status` warn if a published file does not count. A leftover has its own warning."""
        if name not in self._leftovers:
            self.overruled.check(name, is_touched=is_touched)

    def delivered(self, name: str) -> None:
        """Note that `deliver:` has put a file into the folder, so a job may resume from it."""
        if self._share.kind == "models" and (record := self.counting(name)) is not None:
            self._mtimes[name] = record.attrs.modified_ns

    def refused_at_start(self, name: str) -> None:
        """Note that a file found at startup was refused, so no job can have resumed from it."""
        self._mtimes.pop(name, None)

    def follows_ns(self, name: str) -> int | None:
        """Return the mtime of the model that this folder last had under a name; 0 if it had none.

        Return None unless a new file would replace a model of ours. The result becomes `Draft.follows_ns`.
        If it is older than our published `best.pt`, the job has resumed from an older model or from nothing.
        Other nodes then keep the published model when the job's next save replaces it.
        """
        replaces_our_model = self._share.kind == "models" and not self._share.as_ and self.is_counting(name)
        return self._mtimes.get(name, 0) if replaces_our_model else None

    def is_far_ahead(self) -> bool:
        """Return whether many of our versions are unsent, although a node or bucket is going to take them."""
        return self._query.has_receiver(self._share.kind) and self._query.has_more_under_way(_MAX_AHEAD)

    def backdate(self, record: Record, since: float) -> None:
        """Measure a version's replication lag from `since`, when its file first had these changes."""
        self._core.backdate(record, since)

    def problems(self) -> list[Problem]:
        """Return a warning for each outdated file from startup that differs from the current version."""
        lines = []
        rolled_back = []
        for file, record in self._unresolved_leftovers():
            current = self._query.latest(record.kind, record.name)
            if current == record and is_rollback(record) and not self._share.as_:
                rolled_back.append(overruled(self._share, file, record))
            elif current is not None and (current.root != record.root or record.stamp != LEFTOVER_STAMP):
                # With `LEFTOVER_STAMP`, the record is of the leftover itself, so the roots show whether the
                # file differs. With another stamp, it is a newer version that the file did not displace.
                lines.append(
                    f"{self._share.folder / file} is a leftover: it is older than version {current.sequence} "
                    f"of {current.key.text}, which still counts"
                )
        if len(lines) > _MAX_WARNINGS:
            lines[_MAX_WARNINGS:] = [f"{self._share.folder} has {len(lines) - _MAX_WARNINGS} more leftovers"]
        remedy = "`ringgossip wait` fetches the newer one; or `ringgossip publish` yours to make it count"
        return rolled_back[:_MAX_WARNINGS] + [problem("leftover_file", line, remedy) for line in lines]

    def take_renamed(self, renames: Renames) -> Iterator[tuple[ArtifactKey, str]]:
        """Yield (old key, new name), once, for each renamed file whose old name can now be withdrawn.

        That is when a node that is not leaving the cluster holds the content under the new name. An old name
        stays listed if an earlier version of it was offloaded to other nodes, because the cluster replaces
        lost copies only for listed names.
        """
        for old, new in renames.pending.items():
            before = self._record(old)
            after = self._record(new)
            if before is None or self._query.unlisted(before) or before.attrs.last_offloaded:
                renames.forget(old)
            elif self._share.mirror:
                continue  # `Mirror` lets the old name expire instead.
            elif after is not None and after.root == before.root and not self._query.unlisted(after):
                if not self._query.is_safe(after, Purpose.DELETED_FILE):
                    continue
                renames.forget(old)
                yield before.key, new
