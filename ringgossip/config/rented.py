"""Find the public address of a rented container's port in the variables of Vast and RunPod.

Both map each port that was asked for to another one of a public address that several machines
may share. For port 7946 they set

    Vast      PUBLIC_IPADDR      VAST_TCP_PORT_7946     VAST_UDP_PORT_7946
    RunPod    RUNPOD_PUBLIC_IP   RUNPOD_TCP_PORT_7946   (no UDP from outside)

Source: docs.vast.ai, "Networking & Ports"; docs.runpod.io, "Expose ports".
"""

from collections.abc import Mapping
from dataclasses import dataclass

from ringgossip.errors import UsageError
from ringgossip.identity.names import Address


@dataclass(frozen=True, slots=True)
class Provider:
    """Whose container this is, and how its ports are mapped."""

    name: str
    signs: tuple[str, ...]  # variables that only such containers have
    address: str  # the variable with the public address
    tcp: str  # what the variable of a port begins with
    udp: str  # empty: no datagram gets in
    how: str  # how to have a port mapped


PROVIDERS = (
    Provider(
        "Vast",
        ("VAST_CONTAINERLABEL", "VAST_TCP_PORT_22", "PUBLIC_IPADDR"),
        "PUBLIC_IPADDR",
        "VAST_TCP_PORT_",
        "VAST_UDP_PORT_",
        "rent it with `-p {port}:{port} -p {port}:{port}/udp` among its docker options",
    ),
    Provider(
        "RunPod",
        ("RUNPOD_POD_ID", "RUNPOD_PUBLIC_IP"),
        "RUNPOD_PUBLIC_IP",
        "RUNPOD_TCP_PORT_",
        "",
        "add {port} to its TCP ports",
    ),
)


def provider_here(environment: Mapping[str, str]) -> Provider | None:
    """Return whose container this is, or None."""
    return next((one for one in PROVIDERS if any(environment.get(sign) for sign in one.signs)), None)


def public_address(environment: Mapping[str, str], port: int) -> Address | None:
    """Return where others reach a TCP port of this container; None if it is not mapped."""
    provider = provider_here(environment)
    if provider is None:
        return None
    return _mapped(environment, provider, provider.tcp, port)


def public_datagrams(environment: Mapping[str, str], port: int) -> Address | None:
    """Return where others reach a UDP port of this container; None if it is not mapped."""
    provider = provider_here(environment)
    if provider is None or not provider.udp:
        return None
    return _mapped(environment, provider, provider.udp, port)


def _mapped(environment: Mapping[str, str], provider: Provider, prefix: str, port: int) -> Address | None:
    host, outside = (
        environment.get(provider.address, "").strip(),
        environment.get(f"{prefix}{port}", "").strip(),
    )
    if not host or not outside:
        return None
    try:
        return Address.parse(f"[{host}]:{outside}" if ":" in host else f"{host}:{outside}")
    except UsageError:
        return None
