"""Turn a configuration into what the core needs, and say what of a new one holds without a restart."""

import ipaddress
import socket
from dataclasses import fields, replace

import ringgossip
from ringgossip.config import PeerConfig
from ringgossip.identity import Address
from ringgossip.protocol.membership.node_metadata import LEAF, MemberFacts, our_abilities

_LONGEST_HOST = 64  # as Linux allows; what we say of ourselves has its limit


def facts_of(
    config: PeerConfig, bound: Address, embedded: bool, joined: bool = False, https: int | None = None
) -> MemberFacts:
    """Return what we tell about ourselves; a standalone peer has no host that could stall it.

    `joined`: we are a member by a token; `https`: the number of our HTTPS port.
    """
    return MemberFacts(
        addresses=config.advertise or own_addresses(bound),
        role=config.role,
        ephemeral=config.ephemeral,
        provider=config.provider,
        storage_group=config.storage_group,
        patience=config.patience if embedded else 0.0,
        software=f"ringgossip {ringgossip.__version__}",
        abilities=our_abilities(joined, https, config.streams.per_peer)
        | (frozenset() if config.forward.enabled else {LEAF}),
        host=_host_name() if joined else "",
    )


def _host_name() -> str:
    """Return what this machine calls itself, by which people find it rather than by the hash in its name."""
    name = socket.gethostname()
    return name if len(name) <= _LONGEST_HOST and name.isprintable() else ""


def own_addresses(bound: Address) -> tuple[Address, ...]:
    """Return where others may reach a socket bound to `bound`: for a wildcard, our main address."""
    try:
        if not ipaddress.ip_address(bound.host).is_unspecified:
            return (bound,)
    except ValueError:
        return (bound,)
    found = []
    for family, outside in ((socket.AF_INET, "192.0.2.1"), (socket.AF_INET6, "2001:db8::1")):
        if family == socket.AF_INET6 and ":" not in bound.host:
            continue
        try:
            with socket.socket(family, socket.SOCK_DGRAM) as sock:
                # Nothing is sent: this only asks which address would be used.
                sock.connect((outside, 9))
                found.append(Address(sock.getsockname()[0], bound.port))
        except OSError:
            continue
    return tuple(found) or (Address("127.0.0.1", bound.port),)


# --- a configuration that was read again ---------------------------------------------------

# Everything that is a rule, a limit or a word about ourselves.
AT_ONCE = (
    "role",
    "state",
    "ephemeral",
    "provider",
    "storage_group",
    "advertise",
    "patience",
    "strategy",
    "want",
    "receive",
    "copies",
    "copies_per_kind",
    "exclude",
    "keep",
    "retention",
    "priority_nodes",
    "min_games_to_sync",
    "disk",
    "interval_seconds",
    "ephemeral_interval_seconds",
    "sync_timeout_seconds",
    "drain_seconds",
    "bandwidth",
    "budget",
    "forward",
)
_SILENT = ("origins", "notices")


def taken_over(old: PeerConfig, new: PeerConfig) -> tuple[PeerConfig, tuple[str, ...], tuple[str, ...]]:
    """Return the configuration that holds from now on, the keys that changed, and those that wait.

    What waits for a restart keeps its old value.
    """
    changed = [
        entry.name
        for entry in fields(PeerConfig)
        if entry.name not in _SILENT and getattr(old, entry.name) != getattr(new, entry.name)
    ]
    now = {key: getattr(new, key) for key in changed if key in AT_ONCE}
    held = replace(old, **now, origins=new.origins, notices=new.notices)
    return held, tuple(now), tuple(key for key in changed if key not in AT_ONCE)
