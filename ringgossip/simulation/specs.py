"""Inputs of a simulated cluster: peer specifications, and synthetic content to publish."""

import hashlib
from dataclasses import dataclass, field, replace
from random import Random

from ringgossip.config.settings import DeliverRule, ShareFolder, Streams
from ringgossip.content.chunks import HASH_BYTES, chunk_count
from ringgossip.content.manifest import Manifest
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.protocol.settings import ProtocolSettings, RuleSettings
from ringgossip.simulation.disk import DiskTimes

# --- peers ------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class PeerSpec:
    """The configuration of one simulated peer."""

    name: str
    role: str = "selfplay"
    ephemeral: bool = False
    provider: str = ""
    storage_group: str | None = None
    accepts: bool = True
    udp_blocked: bool = False
    up: float | None = None  # The uplink rate in bytes per second; None means no limit.
    down: float | None = None
    disk: DiskTimes = field(default_factory=DiskTimes)
    rules: RuleSettings = field(default_factory=RuleSettings)
    max_concurrent: int | None = None  # max concurrent artifact downloads
    version: str = "current"  # software version: current, older or newer
    joined: bool = False  # True for a token node, which uses no datagrams.
    stranger: bool = False  # Has a certificate from another authority, and a different gossip key.
    may: tuple[str, ...] | None = None  # What its certificate allows it to publish; None: everything.
    reads: tuple[str, ...] | None = None  # What its certificate allows it to read; None: everything.
    certificate_life: float | None = None  # Seconds until its certificate expires.
    certified: bool = False  # With `stranger`: the certificate is valid, and only the gossip key differs.
    there: tuple[
        tuple[float, float | None], ...
    ] = ()  # (start, end) intervals in which the machine exists; empty: always.
    notice: float | None = None  # Seconds of warning before an interval ends; None: no warning.
    zone: str = ""
    region: str = ""  # Region for latency models; empty: use `provider`.
    # The `streams` block of node.yaml. The congestion control "system" is simulated as CUBIC.
    streams: Streams = field(default_factory=Streams)
    share: tuple[ShareFolder, ...] = ()  # the files that it publishes when programs save them
    deliver: tuple[DeliverRule, ...] = ()

    def settings(self, common: ProtocolSettings) -> ProtocolSettings:
        """Return the cluster's common settings, combined with this peer's rules and limits."""
        if self.max_concurrent is not None:
            common = replace(common, download=replace(common.download, active=self.max_concurrent))
        return replace(common, rules=self.rules)


# --- publications -----------------------------------------------------------------------------
# Content is synthetic: manifests are real, but their hashes are derived from labels and no bytes exist. A new
# version keeps the hashes of unchanged chunks, so chunk reuse works as in production. A modified chunk keeps
# the first bytes of its old hash, which marks the two chunks as similar and their delta as small.

_FAMILY_BYTES = 8


def new_content(label: str, size: int, chunk_size: int) -> Manifest:
    """Return the manifest of synthetic content. The same label gives the same manifest."""
    hashes = (
        hashlib.blake2b(f"{label}\0{index}".encode(), digest_size=HASH_BYTES).digest()
        for index in range(chunk_count(size, chunk_size))
    )
    return Manifest(size, chunk_size, b"".join(hashes))


def changed_content(before: Manifest, label: str, size: int, share: float, generator: Random) -> Manifest:
    """Return a file's next version, in which a fraction `share` of chunks and all growth are new."""
    fresh = new_content(label, size, before.chunk_size)
    hashes = bytearray(fresh.hashes)
    # Reuse only full chunks: the last chunk of either version may be short.
    kept = min(before.size // before.chunk_size, size // before.chunk_size)
    for index in range(kept):
        at = index * HASH_BYTES
        same = _FAMILY_BYTES if generator.random() < share else HASH_BYTES
        hashes[at : at + same] = before.hashes[at : at + same]
    return Manifest(size, before.chunk_size, bytes(hashes))


def are_alike(chunk: bytes, older: bytes) -> bool:
    """Return whether `chunk` is a modified version of `older`, judging by their hashes."""
    return chunk[:_FAMILY_BYTES] == older[:_FAMILY_BYTES]


@dataclass(slots=True)
class Publication:
    """One publish request and its outcome, which is `record` or `refused`."""

    peer: int
    key: ArtifactKey
    manifest: Manifest
    asked_at: float
    boot: int
    revive: bool = True  # False for a scan, which leaves an unchanged file as it is
    record: Record | None = None
    answered_at: float | None = None
    refused: str | None = None
