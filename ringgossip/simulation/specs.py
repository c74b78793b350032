"""What a simulated cluster is given: the description of each peer, and made-up content to publish."""

import hashlib
from dataclasses import dataclass, field, replace
from random import Random

from ringgossip.config.settings import Streams
from ringgossip.content.chunks import HASH_BYTES, chunk_count
from ringgossip.content.manifest import Manifest
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.protocol.settings import ProtocolSettings, RuleSettings
from ringgossip.simulation.disk import DiskTimes

# --- peers ------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class PeerSpec:
    """What one peer of the world is like."""

    name: str
    role: str = "selfplay"
    ephemeral: bool = False
    provider: str = ""
    storage_group: str | None = None
    accepts: bool = True
    udp_blocked: bool = False
    up: float | None = None  # bytes a second
    down: float | None = None
    disk: DiskTimes = field(default_factory=DiskTimes)
    rules: RuleSettings = field(default_factory=RuleSettings)
    max_concurrent: int | None = None  # artifacts pulled at a time
    version: str = "current"  # of the software: current, older or newer
    joined: bool = False  # By a token: it has no datagrams, and older peers know nothing of it.
    stranger: bool = False  # Has a certificate of another authority, and another gossip key.
    may: tuple[str, ...] | None = None  # What its certificate allows it to publish; None: everything.
    certificate_life: float | None = None  # Seconds after which its certificate has expired.
    certified: bool = False  # A stranger whose certificate is good: only its gossip key is another.
    there: tuple[
        tuple[float, float | None], ...
    ] = ()  # From when until when its machine is there; empty: always.
    notice: float | None = None  # Seconds before that it is told; None: the machine is dark at once.
    region: str = ""  # Where it stands, if latency goes by regions; empty: where its provider is.
    streams: Streams = field(default_factory=Streams)  # As in node.yaml; "system" is CUBIC.

    def settings(self, common: ProtocolSettings) -> ProtocolSettings:
        """Return the settings of its core: what all have in common, and its own rules and limits."""
        if self.max_concurrent is not None:
            common = replace(common, download=replace(common.download, active=self.max_concurrent))
        return replace(common, rules=self.rules)


# --- publications -----------------------------------------------------------------------------
#
# What is published in a simulated cluster: made-up content, and what came of each publication.
#
# Hashes are drawn from labels: real manifests of content that is nowhere. A new version of a file keeps the
# chunks that did not change, so that reuse between versions is as real as it is in production. The hash of a
# chunk that did change begins as it did before: by that the simulation knows that the two have much in
# common, and that a patch is short.

_FAMILY_BYTES = 8


def new_content(label: str, size: int, chunk_size: int) -> Manifest:
    """Return the manifest of content nobody has seen before; the same label gives the same one."""
    hashes = (
        hashlib.blake2b(f"{label}\0{index}".encode(), digest_size=HASH_BYTES).digest()
        for index in range(chunk_count(size, chunk_size))
    )
    return Manifest(size, chunk_size, b"".join(hashes))


def changed_content(before: Manifest, label: str, size: int, share: float, generator: Random) -> Manifest:
    """Return the next version of a file: a `share` of its chunks is new, and so is what it grew by."""
    fresh = new_content(label, size, before.chunk_size)
    hashes = bytearray(fresh.hashes)
    # The last chunk of the old version may be shorter than the same chunk now.
    kept = min(before.size // before.chunk_size, size // before.chunk_size)
    for index in range(kept):
        at = index * HASH_BYTES
        same = _FAMILY_BYTES if generator.random() < share else HASH_BYTES
        hashes[at : at + same] = before.hashes[at : at + same]
    return Manifest(size, before.chunk_size, bytes(hashes))


def are_alike(chunk: bytes, older: bytes) -> bool:
    """Tell by their hashes whether one chunk came of another by some changes."""
    return chunk[:_FAMILY_BYTES] == older[:_FAMILY_BYTES]


@dataclass(slots=True)
class Publication:
    """Who published what, and when; `record` or `refused` is the answer."""

    peer: int
    key: ArtifactKey
    manifest: Manifest
    asked_at: float
    boot: int
    record: Record | None = None
    answered_at: float | None = None
    refused: str | None = None
