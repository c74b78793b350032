"""Check the files, disk, ports and variables of this machine. Nothing is sent.

Each check returns a line that is ok, or says what to do. All are for somebody whose peer does not start
as much as for one whose peer runs.
"""

import os
import re
import time
from collections.abc import Mapping
from pathlib import Path

from ringgossip.cli.doctor.findings import Finding, unknown, well, wrong
from ringgossip.config import PeerConfig
from ringgossip.config.rented import provider_here, public_address, public_datagrams
from ringgossip.errors import CredentialsError, OperationFailed
from ringgossip.identity.authority import AUTHORITY_KEY, GOSSIP_KEYS, NODE_KEY
from ringgossip.identity.credentials import Credentials
from ringgossip.net.ports import open_ports, open_tcp
from ringgossip.node.housekeeping import CERTIFICATE_WARNING, TOKEN_WARNING, expiry
from ringgossip.node.shared_disk import mount_of
from ringgossip.protocol.policy.eligibility import disk_stops
from ringgossip.storage.disk import disk_use
from ringgossip.units import bytes_text

_MEMORY = ("tmpfs", "ramfs")
_LAYERS = ("overlay", "aufs")
_NETWORK = ("nfs", "nfs4", "cifs", "smb3", "ceph", "lustre", "beegfs", "gpfs", "9p", "glusterfs", "afs")
_SMALL_FILES = ("vfat", "msdos")


def look_at_variables(config: PeerConfig, environment: Mapping[str, str]) -> list[Finding]:
    """Say which variables of the reference and of ours count here, and which look misspelt."""
    said = "environment "
    slips = [notice.removeprefix(said) for notice in config.notices if notice.startswith(said)]
    found = [wrong("variables", slip, "correct it, or unset it") for slip in slips]
    origins = {key: origin.removeprefix("environment ") for key, origin in config.origins.items()}
    sets: dict[str, list[str]] = {}
    for key, origin in origins.items():
        if origin in environment:
            sets.setdefault(origin, []).append(key.partition(".")[0])
    counts = [f"{variable} sets {keys[0]}" for variable, keys in sorted(sets.items())]
    theirs = [name for name in sorted(environment) if name.startswith("RINGRIFT_")]
    idle = [name for name in theirs if name not in sets and not any(name in slip for slip in slips)]
    if idle:
        counts.append(f"no meaning here, or overruled: {', '.join(idle)}")
    return [*found, well("variables", "; ".join(counts) or "none is set here")]


def look_at_credentials(config: PeerConfig) -> list[Finding]:
    """Check that certificate and keys are whole, this node's, valid for a while, and private."""
    folder = config.credentials
    try:
        credentials = Credentials.load(folder)
    except CredentialsError as error:
        text, _, do = str(error).partition(": ")
        return [wrong("credentials", text, do or "copy what `ringgossip enroll` wrote")]
    found = []
    theirs = (credentials.cluster, credentials.name)
    if theirs != (config.cluster, config.node):
        found.append(
            wrong(
                "credentials",
                f"{folder} belongs to {theirs[1]} of {theirs[0]}, the configuration to {config.node} of "
                f"{config.cluster}",
                "correct `node:` and `cluster:`, or copy the credentials of this node",
            )
        )
    secrets = [folder / name for name in (NODE_KEY, GOSSIP_KEYS, AUTHORITY_KEY)]
    open_to_others = [path for path in secrets if path.exists() and path.stat().st_mode & 0o077]
    if open_to_others:
        names = " ".join(map(str, open_to_others))
        found.append(wrong("credentials", "other users may read or change secrets", f"chmod 600 {names}"))
    if (folder / AUTHORITY_KEY).exists():
        found.append(
            wrong(
                "credentials",
                f"{folder / AUTHORITY_KEY} admits nodes to the cluster, and belongs on no node",
                "keep it on a machine that is not rented, and delete it here",
            )
        )
    certificate = credentials.certificate
    left = certificate.not_after - time.time()
    if left <= (CERTIFICATE_WARNING if certificate.grant is None else TOKEN_WARNING):
        text, _, do = expiry(certificate, left, folder).partition("; ")
        found.append(wrong("credentials", text, do))
    ends = time.strftime("%Y-%m-%d", time.gmtime(certificate.not_after))
    return found or [well("credentials", f"{theirs[1]} of {theirs[0]}, valid until {ends}")]


def look_at_data(config: PeerConfig) -> list[Finding]:
    """Check that the data folder can be written, and that its file system is durable."""
    data = config.data
    above = next(folder for folder in (data, *data.absolute().parents) if folder.exists())
    if not above.is_dir():
        return [wrong("data folder", f"{above} is not a folder", "move it away, or change `data:`")]
    if not os.access(above, os.W_OK | os.X_OK):
        do = f"run this and the peer as the owner of {above}, or change `data:`"
        return [wrong("data folder", f"this user may not write to {above}", do)]
    kind = file_system_of(above)
    where = f"{data} is on {kind or 'a file system that could not be found out'}"
    if kind in _MEMORY:
        do = "choose a folder on a disk for `data:`"
        return [wrong("data folder", f"{where}, which is memory: a restart empties it", do)]
    if kind in _LAYERS and not config.ephemeral:
        do = f"mount a volume at {data}, or say `ephemeral: true`: then copies elsewhere are made sooner"
        return [wrong("data folder", f"{where}: it goes when the container goes", do)]
    if kind in _SMALL_FILES:
        return [wrong("data folder", f"{where}, which holds no file of 4 GiB", "choose another folder")]
    if (kind in _NETWORK or kind.startswith("fuse.")) and config.storage_group is None:
        do = "set `storage_group:` to the same word on all nodes that use this disk, or to this node's name"
        return [wrong("data folder", f"{where}, which other machines can use as well", do)]
    group = f", shared by the nodes of {config.storage_group}" if config.storage_group else ""
    return [well("data folder", where + group)]


def file_system_of(folder: Path, table: Path = Path("/proc/self/mountinfo")) -> str:
    """Return the kind of file system that a folder lies on, as `mount` names it; empty if nobody says."""
    try:
        lines = table.read_text(encoding="utf-8", errors="surrogateescape").splitlines()
    except OSError:
        return ""
    mount, found = str(mount_of(folder)), ""
    for line in lines:
        before, _, after = line.partition(" - ")
        place = re.sub(r"\\([0-7]{3})", lambda code: chr(int(code[1], 8)), before.split()[4])
        if place == mount:
            found = after.split()[0]  # the last one lies on top of the others
    return found


def look_at_disk(config: PeerConfig) -> list[Finding]:
    """Check that there is room, as the `disk:` rules count it."""
    above = next(folder for folder in (config.data, *config.data.absolute().parents) if folder.exists())
    use, rules = disk_use(above), config.disk
    if use is None:
        return [unknown("disk", f"the disk of {above} does not tell how full it is")]
    text = f"{bytes_text(use.free)} free, {use.share:.0%} used"
    if use.free < rules.floor_bytes:
        return [wrong("disk", f"{text}: nothing is received", "free space, or lower `disk: {floor_bytes}`")]
    if disk_stops(False, use, rules):
        return [wrong("disk", f"{text}: no games or npz are received", "free space, or change `disk:`")]
    return [well("disk", text)]


def look_at_port(config: PeerConfig) -> list[Finding]:
    """Check that a peer could listen where it should; used when none runs."""
    try:
        open_ports(config.listen).close()
    except OperationFailed as error:
        do = "end the program that has the port, or change `listen:`"
        return [wrong("port", str(error).partition(";")[0], do)]
    free = f"{config.listen} is free, for TCP and UDP"
    if config.chunks is None:
        return [well("port", free)]
    try:
        open_tcp(config.chunks, "chunks").close()
    except OperationFailed as error:
        text, _, do = str(error).rpartition(": ")
        return [wrong("port", text, do)]
    return [well("port", f"{free}; so is {config.chunks} for HTTPS")]


def look_at_mapping(config: PeerConfig, environment: Mapping[str, str]) -> list[Finding]:
    """Check that we advertise the address to which Vast or RunPod mapped our port."""
    provider, port = provider_here(environment), config.listen.port
    if provider is None:
        return []
    outside = public_address(environment, port)
    if outside is None:
        text = f"{provider.name} does not map port {port}: nobody can connect to this node"
        do = f"{provider.how.format(port=port)}, or leave it: it connects to the others itself"
        # Two such nodes have no direct way to each other, but all works.
        return [well("port mapping", f"{text}; to change that, {do}")]
    if outside not in config.advertise:
        do = f'set `advertise: ["{outside}"]`, or RINGGOSSIP_ADVERTISE={outside}'
        text = f"{provider.name} maps port {port} to {outside}, and the others are not told"
        return [wrong("port mapping", text, do)]
    datagrams = public_datagrams(environment, port)
    udp = "UDP too" if datagrams == outside else "UDP is not, so all goes over TCP"
    return [well("port mapping", f"{provider.name} maps port {port} to {outside}; {udp}")]
