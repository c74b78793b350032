"""Describe the membership problems that `status`, `top` and `doctor` report, each with its remedy."""

from ringgossip.identity import Address
from ringgossip.protocol.peer import PeerCore


def membership_problems(core: PeerCore) -> list[str]:
    """Return the current problems, the most urgent first."""
    usurper = core.query.usurper()
    return [] if usurper is None else [address_taken(*usurper)]


def address_taken(address: Address, name: str) -> str:
    """Return the message for another member that answers at an address that we advertise."""
    return (
        f"{name} answers at {address}, which this node advertises: node.yaml was probably copied from there; "
        "set `advertise:` to this machine's address, and restart this peer"
    )
