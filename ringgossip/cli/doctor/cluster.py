"""Check the ways between this node and the others, by asking the local peer or the seeds.

While a peer runs, it knows: who is there, which ways are closed, what is missing. Where none runs, each
seed of the configuration is greeted as a peer would greet it. Nobody else is asked anything.
"""

import contextlib
import socket
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

import trio

from ringgossip.cli.doctor.findings import Finding, unknown, well, wrong
from ringgossip.config import PeerConfig
from ringgossip.errors import CredentialsError
from ringgossip.identity import Address
from ringgossip.identity.credentials import Credentials
from ringgossip.net.resolver import look_up
from ringgossip.net.routes.direct import DirectRoute
from ringgossip.net.routes.proxy import ProxyRoute
from ringgossip.net.routes.ranking import Ranking
from ringgossip.net.routes.route import Route
from ringgossip.net.tls import Handshaker, Refused
from ringgossip.protocol.core import Dial
from ringgossip.units import names_text, seconds_text
from ringgossip.wire.messages import MAX_DATAGRAM_PLAINTEXT
from ringgossip.wire.seal import OVERHEAD_BYTES

_PATIENCE = 5.0  # seconds for each seed
_CLOCKS_DIFFER = 60.0  # seconds that a person who compares logs would notice
FULL_PACKET = MAX_DATAGRAM_PLAINTEXT + OVERHEAD_BYTES
_WAYS = {
    "dial": "connecting to it",
    "link": "what is asked of it",
    "lane": "its second connection for chunks",
}

Status = Mapping[str, Any]
Members = Sequence[Mapping[str, Any]]


def look_at_peer(status: Status) -> list[Finding]:
    """Report the peer's own verdict, which says what to do."""
    verdict = str(status["verdict"])
    if status["status"] == "healthy":
        found = [well("peer", verdict)]
    else:
        text, _, do = verdict.rpartition("; ")
        found = [wrong("peer", text or do, do if text else "see `ringgossip help operation`")]
    # Each says under which condition something is to be done, which only a person knows.
    return [*found, *(well("peer", f"note: {text}") for text in status["warnings"])]


def look_at_members(status: Status, members: Members) -> list[Finding]:
    """Report the members and their versions."""
    own = str(status["node"])
    alive = [member for member in members if member["state"] == "alive"]
    others = sorted(str(member["name"]) for member in alive if member["name"] != own)
    gone = sorted(str(member["name"]) for member in members if member["state"] == "dead")
    text = f"alive: {names_text(others)}" if others else "nobody else is here"
    if gone:
        text += f"; {names_text(gone)} vanished"
    versions = Counter(str(member["software"]) or "an unknown version" for member in alive)
    told = ", ".join(f"{version} on {count}" for version, count in sorted(versions.items()))
    if len(versions) > 1:
        told += ": they work together, and `ringgossip help upgrades` says what older ones lack"
    return [well("members", text), well("versions", told)]


def look_at_ways(status: Status) -> list[Finding]:
    """Report the ways to others that are closed for now."""
    found: list[Finding] = []
    for breaker in status["breakers"]:
        if breaker["state"] == "closed":
            continue
        way = _WAYS.get(breaker["route"], breaker["route"])
        text = f"{breaker['peer']}: {way} failed {breaker['failures']} times: {breaker['reason']}"
        if breaker["route"] == "lane":
            found.append(well("ways", f"{text}; chunks go over the first one"))
            continue
        again = f"it is tried again in {seconds_text(breaker['seconds'])}"
        found.append(wrong("ways", text, f"see whether a peer runs there and its port is open; {again}"))
    return found


def look_at_port(reach: Members | None, advertised: bool) -> list[Finding]:
    """Report whether others could connect back to this node's addresses."""
    if not reach:
        why = "no other node is connected" if reach is not None else "the peer here is too old to ask others"
        return [unknown("port", f"{why}, so nobody can say whether it is open")]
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
        open_to = [f"{names_text(names)} got to {address}" for address, names in got_there.items()]
        others = [f"nobody to {names_text(closed)}"] if closed else []
        return [well("port", "; ".join([*open_to, *others]))]
    text = f"nobody gets to {names_text(closed) or 'any address of this node'}"
    if advertised:
        return [wrong("port", text, "open the port for TCP, or correct `advertise:`")]
    return [well("port", f"{text}; this node connects to the others itself. Open the port if you can")]


def look_at_datagrams(reach: Members | None) -> list[Finding]:
    """Report whether UDP passes, and up to which size: full datagrams were sent there and back."""
    sizes = {str(member["member"]): member["datagram"] for member in reach or ()}
    sizes = {name: size for name, size in sizes.items() if size is not None}
    if reach and not sizes:
        return [well("UDP", "not used: nodes that joined by a token speak over TCP alone")]
    if not sizes:
        return [unknown("UDP", "there is no node to try it with")]
    largest = max(sizes.values())
    silent = [name for name, size in sizes.items() if size == 0]
    small = [f"{name} ({size} bytes)" for name, size in sizes.items() if 0 < size < largest]
    small += [f"{name} ({size} bytes)" for name, size in sizes.items() if 0 < size == largest < FULL_PACKET]
    if small:
        text = f"only small datagrams pass to and from {names_text(small)}"
        return [wrong("UDP", text, f"let packets of {FULL_PACKET + 48} bytes pass: raise the MTU on the way")]
    if silent:
        text = f"no datagram passes to and from {names_text(silent)}; all goes over TCP. Open UDP if you can"
        return [well("UDP", text)]
    return [
        well("UDP", f"datagrams of {largest} bytes, the largest there are, pass to {names_text(list(sizes))}")
    ]


def look_at_clock(reach: Members | None) -> list[Finding]:
    """Compare this machine's clock with those of others."""
    ahead = sorted(member["clock"] for member in reach or () if member["clock"] is not None)
    if not ahead:
        return [unknown("clock", "there is no node to compare it with")]
    middle = ahead[len(ahead) // 2]
    if abs(middle) <= _CLOCKS_DIFFER:
        return [well("clock", "it agrees with that of other nodes")]
    way = "behind" if middle > 0 else "ahead of"
    text = f"it is {seconds_text(abs(middle))} {way} that of other nodes"
    return [wrong("clock", text, "see which is right, and have it set: `timedatectl set-ntp true`")]


def look_at_data_on_its_way(status: Status, members: Members) -> list[Finding]:
    """Report what is wanted and not here, and rules that keep this node from data."""
    sync, found = status["sync"], []
    own = next((member for member in members if member["name"] == status["node"]), None)
    refuses = {} if own is None else dict(own["refuses"])
    for kind, code in refuses.items():
        if code != "disk":
            what = "ringgossip explain ARTIFACT NODE"
            found.append(well("placement", f"this node is given no {kind} ({code}): `{what}` says why"))
    if sync["missing"]:
        waits = seconds_text(sync["missing_seconds"])
        text = f"{sync['missing']} wanted and not here, something for {waits}; {sync['transfers']} on the way"
        found.append(well("queue", f"{text}: `ringgossip transfers` shows them"))
    else:
        found.append(well("queue", "nothing that this node wants is missing"))
    skipped = status.get("shared", {}).get("files", ())
    if skipped:
        text = f"{skipped[0]['path']} is not published: {skipped[0]['reason']}"
        more = f" (and {len(skipped) - 1} more)" if len(skipped) > 1 else ""
        found.append(wrong("shared folders", text + more, "do what the reason says"))
    return found


def look_at_limits(config: PeerConfig) -> list[Finding]:
    """Report the limits of the configuration that could make a sync slow."""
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


# --- where no peer runs ------------------------------------------------------------------------


def look_at_seeds(config: PeerConfig) -> list[Finding]:
    """Check that a member of our cluster answers at each seed; used when no peer runs here."""
    seeds = [seed for seed in config.seeds if not _is_ours(seed, config)]
    if not seeds:
        return [well("seeds", "none to ask: this node waits for others to come")]
    try:
        credentials = Credentials.load(config.credentials)
    except CredentialsError:
        return [unknown("seeds", "without credentials none can be greeted")]
    answers: dict[Address, tuple[bool, str]] = {}

    async def greet_all() -> None:
        async with trio.open_nursery() as nursery:
            for seed in seeds:
                nursery.start_soon(_greet, seed, config, credentials, answers)

    trio.run(greet_all)
    met = [f"{answers[seed][1]} at {seed}" for seed in seeds if answers[seed][0]]
    silent = [f"{seed}: {answers[seed][1]}" for seed in seeds if not answers[seed][0]]
    if met:
        return [well("seeds", "; ".join([f"{names_text(met)} answered", *silent]))]
    do = "start a peer there, open its port for TCP and UDP, or correct `seeds:`"
    return [wrong("seeds", "; ".join(silent), do)]


class _Names:
    """Looks up the host of a seed."""

    async def find(self, address: Address) -> Address:
        host = await trio.to_thread.run_sync(look_up, address.host, abandon_on_cancel=True)
        return Address(host, address.port)


async def _greet(
    seed: Address, config: PeerConfig, credentials: Credentials, answers: dict[Address, tuple[bool, str]]
) -> None:
    """Note who answers at a seed, or why nobody does; a proxy is used as the peer would."""
    answers[seed] = (False, "nobody answers")
    ways: list[Route] = [DirectRoute(_Names())]
    if config.proxy is not None:
        ways.append(ProxyRoute(config.proxy, _Names()))
    dial, failed = Dial(seed, None), []
    with trio.move_on_after(2 * _PATIENCE * len(ways)):
        for way in Ranking(ways).order(dial, trio.current_time()):
            name = f"{way.name}: " if len(ways) > 1 else ""
            try:
                sock = await way.open(dial)
            except (OSError, OverflowError, UnicodeError) as error:
                failed.append(f"{name}{getattr(error, 'strerror', None) or error}")
                answers[seed] = (False, ", ".join(failed))
                continue
            met = await Handshaker(credentials, lambda: True).shake_hands(sock, seed, server=False)
            if isinstance(met, Refused):
                failed.append(f"{name}{met.reason}")
                answers[seed] = (False, ", ".join(failed))
                continue
            met.stream.say_goodbye()
            met.stream.close()
            answers[seed] = (True, met.certificate.name)
            return


def _is_ours(seed: Address, config: PeerConfig) -> bool:
    """Tell whether this seed is the peer that would run here."""
    if seed in config.advertise:
        return True
    if seed.port != config.listen.port:
        return False
    with contextlib.suppress(OSError, UnicodeError):
        family, _, _, _, place = socket.getaddrinfo(seed.host, 0, type=socket.SOCK_STREAM)[0]
        with socket.socket(family, socket.SOCK_STREAM) as probe:
            probe.bind(place)  # Only an address of this machine can be bound.
            return True
    return False
