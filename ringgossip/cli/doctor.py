"""`ringgossip doctor`: diagnose this node. Each check passes or says how to fix the problem.

It reads local files and queries the local peer; if no peer is running, it handshakes with the configured
seeds and lists the configured bucket. It contacts no other host, and never a cloud metadata service.
"""

import contextlib
import os
import socket
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import click
import trio

from ringgossip._base import disks
from ringgossip._base.disk_use import DiskUse
from ringgossip._base.paths import exists, is_dir
from ringgossip._base.progress import ThreadProgress
from ringgossip._base.text import bytes_text, names_text, printable, quoted, seconds_text
from ringgossip._base.volumes import Volume
from ringgossip.cli.config import draft_of_new_node
from ringgossip.cli.data_disk import LAYERS, check_data_disk, file_system_of
from ringgossip.cli.first_start import after_storing, backlog_of
from ringgossip.cli.last_start import with_last_flags
from ringgossip.cli.link_access import unfollowable_links
from ringgossip.cli.options import beside_options, config_option, data_folder, json_option
from ringgossip.cli.output import emit
from ringgossip.cli.status import folders_text, problems_of
from ringgossip.config import PeerConfig, load_config
from ringgossip.config.environment import (
    existing_config,
    provider_here,
    public_address,
    public_datagrams,
    slips,
)
from ringgossip.errors import ConfigError, CredentialsError, OperationFailed, RinggossipError, UsageError
from ringgossip.identity import Address
from ringgossip.identity.authority import AUTHORITY_KEY, GOSSIP_KEYS, NODE_KEY
from ringgossip.identity.credentials import Credentials
from ringgossip.identity.files import ignores_modes
from ringgossip.net.ports import open_ports, open_tcp
from ringgossip.net.routes import Ranking, Route
from ringgossip.net.routes.direct import DirectRoute
from ringgossip.net.routes.proxy import ProxyRoute
from ringgossip.net.sockets import look_up
from ringgossip.net.tls import Handshaker, Refused
from ringgossip.node.housekeeping import expiry
from ringgossip.node.monitoring.file_names import locale_problem
from ringgossip.node.monitoring.membership_problems import address_taken
from ringgossip.node.monitoring.volume_sizes import unknown_sizes
from ringgossip.node.results import folders_to_json
from ringgossip.problems import ERROR, HEALTHY, Problem
from ringgossip.protocol.core import Dial
from ringgossip.protocol.policy.receiving_rules import disk_stops
from ringgossip.runtime.seed_names import addresses_of
from ringgossip.storage.files.disk import disk_use
from ringgossip.storage.files.openers import why_readers_are_unknown
from ringgossip.storage.files.private_folders import stated
from ringgossip.storage.upkeep.probe import PrivateVolumes
from ringgossip.wire.messages import MAX_DATAGRAM_PLAINTEXT
from ringgossip.wire.seal import OVERHEAD_BYTES

# --- findings ---------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one check. `ok` is None if it could not run (`text` says why); `do` is the fix."""

    name: str
    ok: bool | None
    text: str
    do: str = ""
    problem: Problem | None = None  # set if the finding is a typed problem, and not only a check of `doctor`

    def to_json(self) -> dict[str, Any]:
        """Return the finding as one of the `checks` of `--json`."""
        code, severity = self.problem[:2] if self.problem else (None, ERROR if self.ok is False else None)
        shown = {"name": self.name, "ok": self.ok, "text": self.text, "do": self.do or None}
        return shown | {"code": code, "severity": severity}


def finding_of(name: str, problem: Problem) -> Finding:
    """Return a problem as a finding. It fails if the peer is not healthy, or skips a shared file."""
    if problem.degrades or problem.code == "not_published":
        return Finding(
            name, False, problem.text, problem.remedy or "see `ringgossip help problem-codes`", problem
        )
    return Finding(name, True, f"{problem.severity}: {problem.text}", problem.remedy, problem)


def well(name: str, text: str) -> Finding:
    """Return a passed check."""
    return Finding(name, True, text)


def wrong(name: str, text: str, do: str) -> Finding:
    """Return a failed check with its fix."""
    return Finding(name, False, text, do)


def failed(name: str, error: RinggossipError, do: str) -> Finding:
    """Return an error as a failed check; `do` is the fix unless the error has its own."""
    return wrong(name, error.cause or str(error), error.remedy or do)


def unknown(name: str, text: str) -> Finding:
    """Return a check that could not run, with the reason."""
    return Finding(name, None, text)


# --- checks of this machine -------------------------------------------------------------------
# Check this machine's files, disk, ports and environment variables, without network traffic. These checks
# need no running peer, so they also help when the peer does not start.

_MEMORY = ("tmpfs", "ramfs")
_NETWORK = ("nfs", "nfs4", "cifs", "smb3", "ceph", "lustre", "beegfs", "gpfs", "9p", "glusterfs", "afs")
_SMALL_FILES = ("vfat", "msdos")


def check_variables(config: PeerConfig, environment: Mapping[str, str]) -> list[Finding]:
    """Report which RINGGOSSIP_* and RINGRIFT_* variables take effect, and which seem misspelt."""
    typos = slips(environment)
    found = [wrong("variables", typo, "correct it, or unset it") for typo in typos]
    origins = {key: origin.removeprefix("environment ") for key, origin in config.origins.items()}
    sets: dict[str, list[str]] = {}
    for key, origin in origins.items():
        if origin in environment:
            sets.setdefault(origin, []).append(key.partition(".")[0])
    counts = [f"{variable} sets {keys[0]}" for variable, keys in sorted(sets.items())]
    theirs = [name for name in sorted(environment) if name.startswith("RINGRIFT_")]
    idle = [name for name in theirs if name not in sets and not any(name in typo for typo in typos)]
    if idle:
        counts.append(f"unused or overridden: {', '.join(idle)}")
    return [*found, well("variables", "; ".join(counts) or "none is set here")]


def check_locale(status: Status | None) -> list[Finding]:
    """Warn of a locale that is not UTF-8, unless `check_peer` does."""
    warning = locale_problem([])
    if warning is None:
        return []
    if status is not None and any(known.code == warning.code for known in problems_of(status)):
        return []
    return [finding_of("locale", warning)]


def check_credentials(config: PeerConfig, not_after: int = 0) -> list[Finding]:
    """Check that the certificate and keys are intact, belong to this node, are private and not expiring.

    `not_after` is the certificate's end according to the running peer, which knows of token extensions.
    """
    folder = config.credentials
    try:
        credentials = Credentials.load(folder, extendable=True)
    except CredentialsError as error:
        return [failed("credentials", error, "copy what `ringgossip enroll` wrote")]
    found = []
    theirs = (credentials.cluster, credentials.name)
    if theirs != (config.cluster, config.node):
        text = f"{folder} belongs to {theirs[1]} of {theirs[0]}"
        text += f", the configuration to {config.node} of {config.cluster}"
        do = "correct `node:` and `cluster:`, or copy the credentials of this node"
        found.append(wrong("credentials", text, do))
    secrets = [folder / name for name in (NODE_KEY, GOSSIP_KEYS, AUTHORITY_KEY)]
    open_to_others = [path for path in secrets if exists(path) and path.stat().st_mode & 0o077]
    if open_to_others and not ignores_modes(folder):
        remedy = f"chmod 600 {quoted(*open_to_others)}"
        found.append(wrong("credentials", "other users may read or change secrets", remedy))
    if exists(folder / AUTHORITY_KEY):
        text = f"{folder / AUTHORITY_KEY} admits nodes to the cluster, and should not be stored on a node"
        do = "keep it on a machine that is not rented, and delete it here"
        found.append(wrong("credentials", text, do))
    certificate = credentials.certificate
    known = bool(not_after) or certificate.grant is None
    not_after = not_after or certificate.not_after
    left = not_after - time.time()
    if left <= 0 and not known:
        found.append(unknown("credentials", "the token has ended, unless it was extended: the peer will ask"))
    elif ending := expiry(certificate, left, folder):
        found.append(finding_of("credentials", ending))
    ends = time.strftime("%Y-%m-%d", time.gmtime(not_after))
    exposed = "; this volume ignores chmod, so all its users can read the secrets" if open_to_others else ""
    return found or [well("credentials", f"{theirs[1]} of {theirs[0]}, valid until {ends}{exposed}")]


def check_data(config: PeerConfig) -> list[Finding]:
    """Check that the data folder can be written, and that its file system is durable."""
    data = config.data
    above = next(folder for folder in (data, *data.absolute().parents) if exists(folder))
    if not is_dir(above):
        return [wrong("data folder", f"{above} is not a folder", "move it away, or change `data:`")]
    if not os.access(above, os.W_OK | os.X_OK):
        do = f"run this and the peer as the owner of {above}, or change `data:`"
        return [wrong("data folder", f"this user may not write to {above}", do)]
    kind = file_system_of(above)
    where = f"{data} is on {kind or 'an unknown file system'}"
    if kind in _MEMORY:
        do = "choose a folder on a disk for `data:`"
        return [wrong("data folder", f"{where}, which is memory: a restart empties it", do)]
    unsuitable = check_data_disk(config)
    if unsuitable and unsuitable.is_certain:
        return [wrong("data folder", unsuitable.text, unsuitable.remedy)]
    if kind in LAYERS and not config.ephemeral:
        do = f"mount a volume at {data}, or set `ephemeral: true` to replicate its data sooner"
        return [wrong("data folder", f"{where}: it is deleted with the container", do)]
    if kind in _SMALL_FILES:
        return [wrong("data folder", f"{where}, which limits files to 4 GiB", "choose another folder")]
    if (kind in _NETWORK or kind.startswith("fuse.")) and config.storage_group is None:
        do = "set `storage_group:` to the same word on all nodes that use this disk, or to this node's name"
        return [wrong("data folder", f"{where}, which other machines can use as well", do)]
    if unsuitable:
        return [Finding("data folder", True, f"warning: {unsuitable.text}", unsuitable.remedy)]
    group = f", shared by the nodes of {config.storage_group}" if config.storage_group else ""
    return [well("data folder", where + group)]


def check_updates(config: PeerConfig) -> list[Finding]:
    """State the cost if the file of an old database version cannot be reused for a new one."""
    if not os.access(config.data, os.R_OK):
        return []
    with stated(PrivateVolumes(config).folders):
        reason = "other nodes use this disk" if config.storage_group else why_readers_are_unknown(config.data)
    cost = "unless the disk has reflinks, each new version of a database is written in full"
    return [well("disk writes", f"{cost}, because {reason}")] if reason else []


def check_links(config: PeerConfig) -> list[Finding]:
    """Warn of delivered symlinks that others cannot follow. Only the user knows whether they need to."""
    do = "if they read these files, set `link: false` in `deliver:`, or let them read the data folder"
    return [Finding("symlinks", True, f"warning: {text}", do) for text in unfollowable_links(config)]


def _data_disk(config: PeerConfig) -> tuple[Path, DiskUse | None]:
    """Return the data folder, or its nearest parent that exists, and the usage of that disk."""
    above = next(folder for folder in (config.data, *config.data.absolute().parents) if exists(folder))
    with disks.limited(Volume((config.data, *config.folders), config.disk.size_bytes).limit):
        return above, disk_use(above)


def check_disk(config: PeerConfig) -> list[Finding]:
    """Check free space against the `disk:` rules."""
    (above, use), rules = _data_disk(config), config.disk
    for found in unknown_sizes(config):
        return [unknown("disk", found.message)]
    if use is None:
        return [unknown("disk", f"the file system of {above} does not report its usage")]
    text = f"{bytes_text(use.free)} free, {use.share:.0%} used"
    if use.inodes is not None:
        text += f"; {use.inodes.text}"
    if use.free < rules.floor_bytes:
        return [wrong("disk", f"{text}: nothing is received", "free space, or lower `disk: {floor_bytes}`")]
    if use.lacks_inodes():
        return [
            wrong("disk", f"{text}: no games or npz are received", "delete small files that you can spare")
        ]
    if disk_stops(False, use, rules):
        return [wrong("disk", f"{text}: no games or npz are received", "free space, or change `disk:`")]
    return [well("disk", text)]


def check_first_start(config: PeerConfig) -> list[Finding]:
    """Before a peer has run, say what each `share:` entry would publish, and whether the disk suffices."""
    if not config.share or exists(config.data / "index.db"):
        return []
    found, needed = [], 0
    for share in config.share:
        try:
            backlog = backlog_of(share)
        except (OSError, RuntimeError) as error:
            found.append(wrong("to publish", f"{share.folder} cannot be read: {error}", "make it readable"))
        else:
            found.append(well("to publish", backlog.text))
            needed += backlog.stored_bytes
    text = f"these take up to {bytes_text(needed)} in {config.data}"
    _, use = _data_disk(config)
    if use is None or any(unknown_sizes(config)):
        return [*found, unknown("room", f"{text}, whose free space is unknown")]
    after = after_storing(use, needed)
    if needed and disk_stops(False, after, config.disk):
        text += f", which has {bytes_text(use.free)} free: the disk would be too full to receive games or npz"
        return [
            *found,
            wrong("room", text, "free space, put `data:` on another disk, or `exclude:` old files"),
        ]
    return [
        *found,
        well("room", f"{text}: the disk suffices, with {bytes_text(after.free)} left for other nodes' files"),
    ]


def check_port(config: PeerConfig) -> list[Finding]:
    """Check that the configured ports can be bound; used when no peer is running."""
    try:
        open_ports(config.listen).close()
    except OperationFailed as error:
        do = "stop the program that uses the port, or change `listen:`"
        return [failed("port", error, do)]
    free = f"{config.listen} is free, for TCP and UDP"
    if config.chunks is None:
        return [well("port", free)]
    try:
        open_tcp(config.chunks, "chunks").close()
    except OperationFailed as error:
        return [failed("port", error, "change `chunks:`")]
    return [well("port", f"{free}; so is {config.chunks} for HTTPS")]


def check_mapping(config: PeerConfig, environment: Mapping[str, str]) -> list[Finding]:
    """Check that we advertise the address to which Vast or RunPod mapped our port."""
    provider, port = provider_here(environment), config.listen.port
    if provider is None:
        return []
    outside = public_address(environment, port)
    if outside is None:
        text = f"{provider.name} does not map port {port}: no peer can connect to this node"
        do = f"{provider.how.format(port=port)}, or leave it: it connects to the others itself"
        # Not an error: two such nodes cannot connect directly, but replication still works.
        return [well("port mapping", f"{text}; to change that, {do}")]
    if outside not in config.advertise:
        do = f'set `advertise: ["{outside}"]`, or RINGGOSSIP_ADVERTISE={outside}'
        text = f"{provider.name} maps port {port} to {outside}, which is not advertised"
        return [wrong("port mapping", text, do)]
    datagrams = public_datagrams(environment, port)
    udp = "UDP too" if datagrams == outside else "UDP is not mapped, so all traffic uses TCP"
    return [well("port mapping", f"{provider.name} maps port {port} to {outside}; {udp}")]


# --- checks of the cluster --------------------------------------------------------------------
# Check connectivity between this node and the others. A running peer reports members, failing routes and
# missing data. Without one, handshake with each configured seed as a peer would.

_SEED_TIMEOUT = 5.0  # seconds per seed
_MAX_CLOCK_SKEW = 60.0  # seconds of clock skew that would confuse a comparison of logs
_ETHERNET_MSS = 1448
FULL_PACKET = MAX_DATAGRAM_PLAINTEXT + OVERHEAD_BYTES
_ROUTE_LABELS = {
    "dial": "connecting to it",
    "link": "requests to it",
    "lane": "its bulk connection",
}
_CHECK_OF = {
    "bucket_failing": "bucket",
    "locale_not_utf8": "locale",
    "not_published": "shared folders",
}  # problem code -> name of the check

Status = Mapping[str, Any]
Members = Sequence[Mapping[str, Any]]


def check_peer(status: Status) -> list[Finding]:
    """Report the peer's own verdict and problems."""
    found = [finding_of(_CHECK_OF.get(one.code, "peer"), one) for one in problems_of(status)]
    if status["status"] != HEALTHY:
        return found
    if status["awaits_seeds"]:
        do = "wait a few seconds; then check that a peer runs at `seeds:`, with its TCP port open"
        return [wrong("peer", "no seed has answered yet", do), *found]
    return [well("peer", str(status["verdict"])), *found]


def check_folders(config: PeerConfig | None, status: Status | None) -> list[Finding]:
    """List what the running peer shares and delivers; without one, what is configured."""
    if status is not None and "folders" in status:
        return [well("folders", folders_text(status["folders"]))]
    return [] if config is None else [well("folders", folders_text(folders_to_json(config)))]


def check_bucket(status: Status) -> list[Finding]:
    """Report how this node uses the cluster's bucket, if that works. `check_peer` reports its problems."""
    bucket = status.get("bucket")
    if not bucket or bucket["problem"]:
        return []
    if bucket["access"] == "none" and not bucket["readers"]:
        if bucket["url"] is None:
            return [unknown("bucket", "no live member has keys for it")]
        return [unknown("bucket", f"{bucket['url']} has not answered yet")]
    writers = f"written by {names_text(bucket['writers'])}" if bucket["writers"] else "no live member writes"
    if bucket["access"] == "none":
        return [well("bucket", f"used through {names_text(bucket['readers'])}; {writers}")]
    return [well("bucket", f"{bucket['url']} answers, artifacts: {bucket['artifacts']}; {writers}")]


def check_members(status: Status, members: Members) -> list[Finding]:
    """Report the members and their versions."""
    own = str(status["node"])
    alive = [member for member in members if member["state"] == "alive"]
    others = sorted(str(member["name"]) for member in alive if member["name"] != own)
    gone = sorted(str(member["name"]) for member in members if member["state"] == "dead")
    text = f"alive: {names_text(others)}" if others else "no other node is alive"
    if gone:
        text += f"; {names_text(gone)} vanished"
    versions = Counter(str(member["software"]) or "an unknown version" for member in alive)
    report = ", ".join(f"{version} on {count}" for version, count in sorted(versions.items()))
    if len(versions) > 1:
        report += ": they work together"
    return [well("members", text), well("versions", report)]


def check_routes(status: Status) -> list[Finding]:
    """Report the routes to other peers that keep failing: their circuit breaker is open or half-open."""
    found: list[Finding] = []
    for breaker in status["breakers"]:
        if breaker["state"] == "closed":
            continue
        way = _ROUTE_LABELS.get(breaker["route"], breaker["route"])
        text = f"{breaker['peer']}: {way} failed {breaker['failures']} times: {breaker['reason']}"
        if breaker["route"] == "lane":
            found.append(well("ways", f"{text}; chunks go over TLS"))
            continue
        again = f"it is tried again in {seconds_text(breaker['seconds'])}"
        found.append(wrong("ways", text, f"see whether a peer runs there and its port is open; {again}"))
    return found


def check_paths(status: Status) -> list[Finding]:
    """Report links that packet loss limits for lack of BBR, and path MTU black holes."""
    found, links = [], status["links"]
    lossy = [link for link in links if link["no_bbr"] and link["congestion"] != "bbr" and _is_lossy(link)]
    if lossy:
        worst = max(lossy, key=lambda link: link["loss"])
        text = (
            f"packet loss limits sending to {names_text([link['peer'] for link in lossy])} "
            f"({worst['loss']:.2%} at {1000 * worst['rtt_seconds']:.0f} ms), and {worst['no_bbr']}"
        )
        do = "on the host, `modprobe tcp_bbr` and add bbr to net.ipv4.tcp_allowed_congestion_control; "
        found.append(wrong("TCP", text, do + "or raise `streams: {per_peer}` on both nodes"))
    if holes := [link["peer"] for link in links if link["mtu_black_hole"]]:
        text = f"large packets were dropped on the path to {names_text(holes)} (path MTU black hole)"
        do = "lower the MTU of the interface, or `sysctl net.ipv4.tcp_mtu_probing=1`"
        found.append(well("TCP", f"{text}; smaller ones are used now. To avoid the first stall, {do}"))
    return found


def _is_lossy(link: Mapping[str, Any]) -> bool:
    """Return whether packet loss limits one TCP connection to under 100 Mbit/s (Mathis et al. 1997)."""
    loss, rtt = link["loss"], link["rtt_seconds"]
    return bool(loss and rtt and _ETHERNET_MSS / rtt * (1.5 / loss) ** 0.5 < 12.5e6)


def check_reachability(reach: Members, advertised: bool) -> list[Finding]:
    """Report whether others could connect back to this node's addresses."""
    if not reach:
        return [unknown("port", "no other node is connected, so the port cannot be tested")]
    got_there: dict[str, list[str]] = {}
    failed: dict[str, str] = {}
    for member in reach:
        for address, reason in member["addresses"].items():
            if reason == "":
                got_there.setdefault(address, []).append(str(member["member"]))
            else:
                failed.setdefault(address, f"{member['member']}: {reason or 'no answer'}")
    closed = [f"{address} ({reason})" for address, reason in failed.items() if address not in got_there]
    if got_there:
        open_to = [f"{names_text(names)} reached {address}" for address, names in got_there.items()]
        others = [f"no node reached {names_text(closed)}"] if closed else []
        return [well("port", "; ".join([*open_to, *others]))]
    text = f"no node reaches {names_text(closed) or 'any address of this node'}"
    if advertised:
        return [wrong("port", text, "open the port for TCP, or correct `advertise:`")]
    return [well("port", f"{text}; this node connects to the others itself. Open the port if you can")]


def check_datagrams(reach: Members) -> list[Finding]:
    """Report whether UDP works, and up to which size, from the peer's round trips of full-size datagrams."""
    sizes = {str(member["member"]): member["datagram"] for member in reach}
    sizes = {name: size for name, size in sizes.items() if size is not None}
    if reach and not sizes:
        return [well("UDP", "not used: nodes that joined by a token use only TCP")]
    if not sizes:
        return [unknown("UDP", "there is no other node to test it with")]
    largest = max(sizes.values())
    silent = [name for name, size in sizes.items() if size == 0]
    small = [f"{name} ({size} bytes)" for name, size in sizes.items() if 0 < size < largest]
    small += [f"{name} ({size} bytes)" for name, size in sizes.items() if 0 < size == largest < FULL_PACKET]
    if small:
        text = f"only small datagrams pass to and from {names_text(small)}"
        return [wrong("UDP", text, f"let packets of {FULL_PACKET + 48} bytes pass: raise the path MTU")]
    if silent:
        text = f"no datagram passes to or from {names_text(silent)}; TCP is used instead. Open UDP if you can"
        return [well("UDP", text)]
    return [well("UDP", f"datagrams of {largest} bytes, the maximum size, pass to {names_text(list(sizes))}")]


def check_clock(reach: Members) -> list[Finding]:
    """Compare this machine's clock with the median of the other nodes' clocks."""
    ahead = sorted(member["clock"] for member in reach if member["clock"] is not None)
    if not ahead:
        return [unknown("clock", "there is no node to compare it with")]
    middle = ahead[len(ahead) // 2]
    if abs(middle) <= _MAX_CLOCK_SKEW:
        return [well("clock", "it agrees with that of other nodes")]
    way = "behind" if middle > 0 else "ahead of"
    text = f"it is {seconds_text(abs(middle))} {way} that of other nodes"
    return [wrong("clock", text, "enable NTP where the clock is wrong: `timedatectl set-ntp true`")]


def check_replication(status: Status, members: Members) -> list[Finding]:
    """Report missing artifacts, and placement rules that exclude this node."""
    sync, found = status["sync"], []
    own = next((member for member in members if member["name"] == status["node"]), None)
    refuses = {} if own is None else dict(own["refuses"])
    for kind, code in refuses.items():
        if code != "disk":
            what = "ringgossip explain ARTIFACT NODE"
            found.append(well("placement", f"this node receives no {kind} ({code}): `{what}` says why"))
    if sync["missing"]:
        waits = seconds_text(sync["missing_seconds"])
        text = f"{sync['missing']} wanted and not here, waiting for {waits}; {sync['transfers']} downloading"
        found.append(well("queue", f"{text}: `ringgossip transfers` shows them"))
    else:
        found.append(well("queue", "nothing that this node wants is missing"))
    return found


def check_limits(config: PeerConfig) -> list[Finding]:
    """Report the configured limits that could slow a sync."""
    limits = config.bandwidth
    rates = [
        f"{name}: {rate / 1e6:g} MB/s"
        for name, rate in (
            ("sending", limits.send_bytes_per_second),
            ("receiving", limits.receive_bytes_per_second),
            ("each other node", limits.peer_bytes_per_second),
            *limits.hosts,
            *limits.globs,
            *limits.providers,
        )
        if rate is not None
    ]
    text = f"limited by `bandwidth:`: {', '.join(rates)}" if rates else "`bandwidth:` sets no limit"
    return [well("speed", f"{text}; {config.max_concurrent_syncs} artifacts at a time")]


# --- checks without a running peer ----------------------------------------------------------------


def check_seeds(config: PeerConfig) -> list[Finding]:
    """Check that a member of this cluster answers at one of the seeds; used when no peer is running."""
    seeds = [each for seed in config.seeds for each in _expanded(seed, config)]
    waits = [well("seeds", "no other seed is configured: this node waits for others to connect")]
    if not seeds:
        return waits
    try:
        credentials = Credentials.load(config.credentials, extendable=True)
    except CredentialsError:
        return [unknown("seeds", "they cannot be tested without valid credentials")]
    answers: dict[Address, tuple[bool, str]] = {}

    async def handshake_all() -> None:
        async with trio.open_nursery() as nursery:
            for seed in seeds:
                nursery.start_soon(_handshake, seed, config, credentials, answers)

    trio.run(handshake_all)
    for seed in config.advertise:
        answered, name = answers.get(seed, (False, ""))
        if answered and name != config.node:
            return [finding_of("seeds", address_taken(seed, name))]
    seeds = [seed for seed in seeds if seed not in config.advertise]
    if not seeds:
        return waits
    met = [f"{answers[seed][1]} at {seed}" for seed in seeds if answers[seed][0]]
    silent = [f"{seed}: {answers[seed][1]}" for seed in seeds if not answers[seed][0]]
    if met:
        return [well("seeds", "; ".join([f"{names_text(met)} answered", *silent]))]
    do = "start a peer there, open its TCP port, or correct `seeds:`"
    return [wrong("seeds", "; ".join(silent), do)]


def _expanded(seed: Address, config: PeerConfig) -> list[Address]:
    """Return the seed and the further addresses of its host name, except this node's own."""
    found = [seed]
    with contextlib.suppress(OSError):
        found += addresses_of(seed)[1:]
    return [each for each in found if not _is_ours(each, config)]


class _Resolver:
    """Resolves the host name of a seed."""

    async def find(self, address: Address) -> Address:
        host = await trio.to_thread.run_sync(look_up, address.host, abandon_on_cancel=True)
        return Address(host, address.port)


async def _handshake(
    seed: Address, config: PeerConfig, credentials: Credentials, answers: dict[Address, tuple[bool, str]]
) -> None:
    """Record in `answers` the node at `seed`, or why the handshake failed. Uses the configured proxy too."""
    answers[seed] = (False, "no answer")
    ways: list[Route] = [DirectRoute(_Resolver())]
    if config.proxy is not None:
        ways.append(ProxyRoute(config.proxy, _Resolver()))
    dial, failed = Dial(seed, None), []
    with trio.move_on_after(2 * _SEED_TIMEOUT * len(ways)):
        for way in Ranking(ways).order(dial, trio.current_time()):
            name = f"{way.name}: " if len(ways) > 1 else ""
            try:
                sock = await way.open(dial)
            except (OSError, OverflowError, UnicodeError) as error:
                failed.append(f"{name}{getattr(error, 'strerror', None) or error}")
                answers[seed] = (False, ", ".join(failed))
                continue
            met = await Handshaker(credentials).run_handshake(sock, seed, server=False)
            if isinstance(met, Refused):
                failed.append(f"{name}{met.reason}")
                answers[seed] = (False, ", ".join(failed))
                continue
            met.stream.send_close_notify()
            met.stream.close()
            answers[seed] = (True, met.certificate.name)
            return


def probe_bucket(config: PeerConfig) -> list[Finding]:
    """List the configured bucket with the keys of this environment. Nothing is written."""
    from ringgossip.bucket.backend import BucketError
    from ringgossip.bucket.layout import MEMBERS
    from ringgossip.bucket.s3 import NoKeys
    from ringgossip.bucket.worker import open_bucket

    settings = config.bucket
    if settings is None:
        return []
    if settings.credentials == "instance":
        return [unknown("bucket", "only a running peer asks for the machine's role; start it, and repeat")]
    try:
        open_bucket(settings).list(MEMBERS)
    except NoKeys as error:
        return [unknown("bucket", f"{error}; or leave it to members that have keys")]
    except BucketError as error:
        return [wrong("bucket", f"{settings.url}: {error}", "see `ringgossip help back-up-to-a-bucket`")]
    return [well("bucket", f"{settings.url} can be listed; writing is not tried")]


def _is_ours(seed: Address, config: PeerConfig) -> bool:
    """Return whether the seed is the port that this node listens on."""
    if seed.port != config.listen.port:
        return False
    with contextlib.suppress(OSError, UnicodeError):
        family, _, _, _, socket_address = socket.getaddrinfo(seed.host, 0, type=socket.SOCK_STREAM)[0]
        with socket.socket(family, socket.SOCK_STREAM) as probe:
            probe.bind(socket_address)  # Only an address of this machine can be bound.
            return True
    return False


# --- the command ------------------------------------------------------------------------------

_STALL_SECONDS = 10.0  # for which a check waits for a folder


@click.command("doctor")
@config_option
@beside_options
@json_option
def doctor_command(config_path: Path | None, as_json: bool, **beside: str | None) -> int:
    """Check this node's configuration, credentials, disk and connectivity, and suggest fixes.

    Works with or without a running peer. Exit code 1 if a check fails.
    """
    config, found = _configuration(config_path, beside)
    data = config.data if config is not None else _data(beside["data"], needed=found[0].ok is None)
    report = _ask_peer(data)
    if config is not None:
        if report.status is not None:
            # Use the actual address: the configured port may be 0.
            config = replace(config, listen=Address.parse(str(report.status["address"])))
        config = _unless_stalled(partial(with_last_flags, config, report.status)) or config
        found += _check_machine(config, report.status)
    found += check_locale(report.status)
    found += check_folders(config, report.status)
    found += _check_cluster(config, report)
    healthy = all(finding.ok is not False for finding in found)
    shown = {
        "healthy": healthy,
        "data": None if data is None else str(data),
        "running": report.status is not None,
        "checks": [one.to_json() for one in found],
        "problems": [one.to_json() for one in problems_of(report.status)] if report.status else [],
    }
    emit(shown, as_json, lambda: _text(found))
    return 0 if healthy else 1


def _configuration(
    path: Path | None, beside: dict[str, str | None]
) -> tuple[PeerConfig | None, list[Finding]]:
    """Return the configuration that a peer would start with (None if it cannot be loaded), and its errors."""
    from ringgossip.node.joining import Joining

    try:
        if draft_of_new_node(existing_config(path), beside):
            text = "valid, but this machine is in no cluster yet"
            return None, [wrong("configuration", text, "run `ringgossip start` or `ringgossip join`")]
        return Joining("", path, starts=False, **beside).load(load_config), []
    except ConfigError as error:
        if existing_config(path) is None and not (beside["credentials"] or _variable("CREDENTIALS")):
            text = "not found; give --config FILE to run the remaining checks"
            return None, [unknown("configuration", text)]
        do = "correct it; `ringgossip config check` reads it again"
        return None, [wrong("configuration", line, do) for line in str(error).splitlines()]
    except CredentialsError as error:
        return None, [failed("credentials", error, "copy what `ringgossip enroll` wrote")]


def _data(said: str | None, needed: bool = True) -> Path | None:
    """Return the peer's data folder. If none is known, raise `UsageError` if `needed`, else return None."""
    named = said or _variable("DATA")
    try:
        return data_folder(Path(named) if named else None)
    except UsageError:
        if needed:
            raise
        return None


_Rows = Sequence[dict[str, Any]]


@dataclass(frozen=True, slots=True)
class _PeerReport:
    """The local peer's status, members and reachability; if `status` is None, `silence` says why."""

    status: dict[str, Any] | None = None
    members: _Rows = field(default_factory=list)
    reach: _Rows = field(default_factory=list)
    silence: OperationFailed | None = None


def _ask_peer(data: Path | None) -> _PeerReport:
    from ringgossip.client import connect

    if data is None:
        return _PeerReport()
    try:
        with connect(data) as client:
            return _PeerReport(client.status(), client.members(), client.reachability())
    except OperationFailed as error:
        return _PeerReport(silence=error)


def _check_machine(config: PeerConfig, status: Status | None) -> list[Finding]:
    return [
        *check_variables(config, os.environ),
        *check_credentials(config, 0 if status is None else status["certificate_ends"]),
        *(_unless_stalled(partial(_check_disks, config)) or [unknown("disk", "a folder does not answer")]),
        *check_first_start(config),
        *check_mapping(config, os.environ),
        *(check_port(config) if status is None else ()),
    ]


def _check_disks(config: PeerConfig) -> list[Finding]:
    return [*check_data(config), *check_updates(config), *check_links(config), *check_disk(config)]


def _unless_stalled[T](check: Callable[[], T]) -> T | None:
    """Return the result of a check of the user's folders; None if one hangs, which the peer then names."""
    progress = ThreadProgress()
    outcome: Future[T] = Future()

    def run() -> None:
        try:
            outcome.set_result(progress.run(check))
        except Exception as error:
            outcome.set_exception(error)

    thread = threading.Thread(target=run, daemon=True)  # A hung thread must not keep the command from ending.
    try:
        thread.start()
    except RuntimeError:  # Containers may limit threads.
        return check()
    while thread.is_alive() and progress.idle_seconds() < _STALL_SECONDS:
        thread.join(1.0)
    return outcome.result() if outcome.done() else None


def _check_cluster(config: PeerConfig | None, report: _PeerReport) -> list[Finding]:
    limits = [] if config is None else check_limits(config)
    status, members, silence = report.status, report.members, report.silence
    if status is None:
        if silence is None:
            return []  # The configuration errors must be fixed first.
        seeds = [] if config is None else [*check_seeds(config), *probe_bucket(config)]
        if config is not None and not exists(config.data):
            text = f"none has run on {config.data} yet"
            return [*seeds, wrong("peer", text, "start it with `ringgossip peer` and your flags")]
        return [*seeds, failed("peer", silence, "see `ringgossip help problem-codes`")]
    return [
        *check_peer(status),
        *check_members(status, members),
        *check_routes(status),
        *check_paths(status),
        *check_reachability(report.reach, config is not None and bool(config.advertise)),
        *check_datagrams(report.reach),
        *check_clock(report.reach),
        *check_replication(status, members),
        *check_bucket(status),
        *limits,
    ]


def _variable(name: str) -> str:
    return os.environ.get(f"RINGGOSSIP_{name}", "")


_MARKS = {True: "ok", False: "DO", None: "-"}


def _text(found: list[Finding]) -> str:
    width = max(len(finding.name) for finding in found)
    lines = []
    for finding in found:
        lines.append(f"{_MARKS[finding.ok]:2}  {finding.name:{width}}  {printable(finding.text)}")
        if finding.do:
            lines.append(f"{'':{width + 6}}do: {finding.do}")
    wrongs = sum(finding.ok is False for finding in found)
    return "\n".join([*lines, "", f"Problems to fix: {wrongs}." if wrongs else "No problems found."])
