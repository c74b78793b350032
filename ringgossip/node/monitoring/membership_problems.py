"""Describe the membership problems that `status`, `top` and `doctor` report, each with its remedy."""

from ringgossip._base.text import quoted, utc_text
from ringgossip.identity import Address
from ringgossip.identity.authority import DAY, EARLIER
from ringgossip.identity.certificate import NodeCertificate
from ringgossip.problems import WARNING, Problem, problem
from ringgossip.protocol.peer import PeerCore

_WARN_AHEAD = 7 * DAY  # A token that a peer keeps extending never comes this close to its end.
TOKEN_WARNING = DAY  # The problem is an error for this long before a token's end, and after it.
_CLOCK_SKEW = 60.0  # A node that was lost less than this long before its token's end was probably cut off.


def membership_problems(core: PeerCore, wall: float, now: float) -> list[Problem]:
    """Return the current problems, the most urgent first. `wall` is `now` in Unix seconds."""
    usurper = core.query.usurper()
    in_use: dict[str, int] = {}
    for certificate, died_at in core.query.token_nodes():
        end, died = certificate.not_after, died_at - now + wall
        is_alive = died > wall
        was_cut_off = wall > end and died > end - _CLOCK_SKEW
        if certificate.grant is None or not (is_alive or was_cut_off):
            continue
        if end == core.query.lease_of(certificate.peer_id):
            continue  # This is not the token's end. `Leases.problems` warns a node whose lease runs out.
        # A token that was made for a week or less would warn from its first minute.
        made_at = certificate.grant.not_before + EARLIER  # It is backdated, for clocks that are behind.
        is_short = end - made_at <= _WARN_AHEAD
        if -TOKEN_WARNING <= end - wall <= (TOKEN_WARNING if is_short else _WARN_AHEAD):
            in_use[certificate.grant.token] = end
    problems = [] if usurper is None else [address_taken(*usurper)]
    return problems + [
        token_ends(token, in_use[token], wall) for token in sorted(in_use, key=in_use.__getitem__)
    ]


def token_ends(token: str, end: int, wall: float) -> Problem:
    """Return the problem of a token in use that ends soon, or has ended. All members word it alike."""
    state = f"ends at {utc_text(end)}, and its nodes will be cut off"
    if wall > end:
        state = f"ended at {utc_text(end)}, and its nodes are cut off"
    extend = f"`ringgossip extend {quoted(token)} --expires 30d`"
    remedy = f"run {extend} on the authority's machine, or see `ringgossip help back-up-keys-and-recover`"
    found = problem("token_ends", f"{token} {state}", remedy, about=token)
    return found._replace(severity=WARNING) if end - wall > TOKEN_WARNING else found


def rights_remedy(ours: NodeCertificate, *needed: str) -> str:
    """Return how this node gets the rights in `needed`, such as `--may games,models`."""
    if ours.grant is None:
        return f"enroll it again with {quoted(*needed)}"
    return (
        f"join with a new token, which `ringgossip token {quoted(*needed)}` makes on the authority's machine"
    )


def address_taken(address: Address, name: str) -> Problem:
    """Return the problem of another member that answers at an address that we advertise."""
    return problem(
        "address_taken",
        f"{name} answers at {address}, which this node advertises: node.yaml was probably copied from there",
        "set `advertise:` to this machine's address, and restart this peer",
    )
