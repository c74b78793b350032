"""The sidecars of a file, such as `best.pth.sha256`, as one small artifact: a bundle.

The bundle of `NAME` is the artifact `NAME.sidecars` of the same kind and author. It has the file's metadata,
and under `sidecars_of` the start of the file's root, so it applies to exactly one content. Its content is an
uncompressed zip archive with one member per suffix, which passes the checks of `models` and `npz`.

A sidecar never appears under its own name in `replicas/`, where nothing could keep it in step with its file.
The exception is a checksum file that a mirror finds by itself: it is also an artifact of its own, so that
`wait` and `match:` find it. Where its model is delivered, the bundle decides what that path holds.
"""

import io
import re
import zipfile
from collections.abc import Mapping
from typing import Final

from ringgossip.config.settings import MAX_SIDECARS, SIDECAR_SUFFIX
from ringgossip.content.record import ArtifactKey, Record, Scalar, VersionAttributes
from ringgossip.errors import ArtifactRefused
from ringgossip.identity.certificate import BUNDLE_SUFFIX
from ringgossip.kinds import MAX_VERSIONS

MAX_BUNDLE_BYTES: Final = 16 * 2**20  # A bundle is packed and unpacked in memory.
CHECKSUMS: Final = (".md5", ".sha1", ".sha256", ".sha512")

_OF: Final = "sidecars_of"
# Follows the root if the sidecars are artifacts too.
_ALSO_LISTED: Final = " listed"
_SUFFIX: Final = re.compile(SIDECAR_SUFFIX)


def subject_of(name: str) -> str:
    """Return the name that rules match against: for a bundle its file's name, otherwise `name`."""
    return name.removesuffix(BUNDLE_SUFFIX)


def is_bundle(record: Record) -> bool:
    """Return whether this artifact holds the sidecars of another."""
    return record.name.endswith(BUNDLE_SUFFIX) and _OF in record.metadata


def bundle_key(key: ArtifactKey) -> ArtifactKey:
    """Return the key of an artifact's bundle."""
    return key._replace(name=key.name + BUNDLE_SUFFIX)


def _subject_id(bundle: Record) -> str:
    return str(bundle.metadata.get(_OF)).removesuffix(_ALSO_LISTED)


def has_listed_sidecars(bundle: Record) -> bool:
    """Return whether the sidecars of a bundle are artifacts too, as a mirror's checksum files are."""
    return str(bundle.metadata.get(_OF)).endswith(_ALSO_LISTED)


def belongs_to(bundle: Record, record: Record) -> bool:
    """Return whether this version of a bundle was made for the content of `record`."""
    return _subject_id(bundle) == record.root[:12].hex()


def content_id(record: Record) -> Scalar:
    """Return what identifies a version's content; for a bundle, the content that it was made for."""
    return _subject_id(record) if is_bundle(record) else record.root[:12].hex()


def bundle_metadata(record: Record, *, are_listed: bool = False) -> dict[str, Scalar]:
    """Return the metadata of a bundle for this version. `are_listed`: all its sidecars are artifacts too."""
    return {**record.metadata, _OF: record.root[:12].hex() + (_ALSO_LISTED if are_listed else "")}


def bundle_attrs(bundle: VersionAttributes, subject: VersionAttributes) -> VersionAttributes:
    """Return `bundle` with the retention terms of its file.

    Holders keep twice as many versions, because sidecars that are written one after the other make two.
    """
    versions = min(2 * subject.versions, MAX_VERSIONS) if subject.versions > 1 else 1
    bundle = bundle._replace(series=subject.series, newest=subject.newest, position=subject.position)
    return bundle._replace(
        versions=versions, lifetime=subject.lifetime, pinned=subject.pinned, undoable=subject.undoable
    )


def pack(sidecars: Mapping[str, bytes]) -> bytes:
    """Return the bundle of suffix -> content. Equal sidecars give equal bytes."""
    packed = io.BytesIO()
    with zipfile.ZipFile(packed, "w") as archive:
        for suffix, content in sorted(sidecars.items()):
            archive.writestr(zipfile.ZipInfo(suffix), content)
    return packed.getvalue()


def unpack(packed: bytes) -> dict[str, bytes]:
    """Return suffix -> content from an untrusted bundle. Raises `ArtifactRefused`."""
    try:
        with zipfile.ZipFile(io.BytesIO(packed)) as archive:
            members = archive.infolist()
            if len(members) > MAX_SIDECARS or sum(one.file_size for one in members) > len(packed):
                raise ArtifactRefused("its bundle of sidecars is too large")
            for member in members:
                if member.compress_type != zipfile.ZIP_STORED or not _SUFFIX.fullmatch(member.filename):
                    raise ArtifactRefused(f"{member.filename[:40]!r} in its bundle is not a sidecar")
            return {member.filename: archive.read(member) for member in members}
    except (zipfile.BadZipFile, EOFError, OverflowError, RuntimeError, ValueError) as error:
        raise ArtifactRefused(f"its bundle of sidecars cannot be read: {error}") from None
