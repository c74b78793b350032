"""The promises that a story may make: always, eventually, sometimes, and limits.

`always` is checked whatever a story says: after every step for what it touched,
and every half second for the rest. A story may add the optional ones. `eventually`
counts from the moment when faults have stopped. `sometimes` names what must happen at
least once in a batch of seeds, so that a story that never reaches its subject fails.
`limits` bound what is measured.
"""

from ringgossip import events
from ringgossip.simulation.faults.plans import FAULTS

ALWAYS = {
    "S1": "a replica is visible only whole",
    "S2": "nothing a user made is changed, moved or deleted",
    "S3": "sequences never go back, and what one peer admits every peer admits",
    "S4": "nobody is sent what it did not ask for, or receives what a rule refuses it",
    "S5": "bytes in flight, tables and rates stay within their limits",
    "S6": "a receipt counts verified, synced, renamed copies",
    "S7": "no stranger learns a name, changes a view or costs much",
    "no_resurrection": "whoever is gone does not come back in anybody's view",
    "monotone_incarnations": "what is believed of a member never goes back",
}
OPTIONAL = {"no_false_death": "nobody who runs and can be reached is declared dead"}

EVENTUALLY = {
    "L1": "all hold the same catalog, and each what it wants",
    "L2": "every view is the set of those that run",
    "L3": "everything has its copies, and its origin knows",
    "quiet": "traffic is back to idle",
    "target": "everything has the copies that are wanted, wherever somebody may hold one",
    "placed": "nobody holds what it does not want",
}

_TOO_FEW = "too few copies: want fewer (`replication_target`, `copies`), or let more nodes receive that kind"
# What to do about a promise that broke. What is not named here no cluster may do, whatever happens to it.
_ADVICE = {
    "L1": "some lack data that somebody has: is a line too thin or a disk full, or the time too short?",
    "L2": "some do not see each other: can they reach a seed, and can one of each two be dialled?",
    "L3": _TOO_FEW,
    "target": _TOO_FEW,
    "placed": "somebody holds what a rule says is not for it: did a role or a rule change after it came?",
    "quiet": "something is still being moved or tried: too much for the lines, or a peer is not found?",
    "no_false_death": "a node that runs was given up: is it paused for longer than its patience?",
}


def advice_on(name: str, kind: str) -> str:
    """Return what to do about a promise that broke."""
    if kind == "limit":
        return "the figure is above the limit that the story sets: raise it, or see the measures below"
    if name not in ALWAYS | OPTIONAL | EVENTUALLY:
        return "a promise of your program, which says what keeps it"
    return _ADVICE.get(name, "a bug of ringgossip, whatever happened to the cluster: please report it")


# Beside the names of events, what a counter of any peer, or the world, shows.
SEEN = {
    "chunk_refused": "a chunk with false bytes came and was refused",
    "resumed_transfer": "a transfer went on where an earlier one had stopped",
    "packet_refused": "a packet from outside was refused",
    "rule_broken": "a member broke a rule of the protocol, and it was counted",
    "copied_from_third": "a chunk came from somebody who is not its origin",
}
EVENT_NAMES = tuple(
    name
    for name, value in vars(events).items()
    if isinstance(value, type) and issubclass(value, events.Event) and not name.startswith("_")
)


def sometimes() -> tuple[str, ...]:
    """Return everything that may be seen: also the faults of a user."""
    return (*SEEN, *EVENT_NAMES, *FAULTS)


MEASURES = {
    "settle_seconds": "from the end of faults until L1 and L2 held",
    "events": "events of the kernel",
    "virtual_seconds": "how long the run was",
    "chunk_bytes": "bytes of chunks that were received",
    "useful_bytes": "those of copies that became whole, every chunk once",
    "overhead": "chunk bytes that were not useful, as a share of those that were",
    "datagram_bytes": "bytes of datagrams that were sent",
    "datagrams_per_peer_second": "datagrams that a peer sent a second, while it ran",
    "message_bytes": "bytes of messages that were sent on connections, without chunks",
    "suspicions": "how often a member was suspected",
    "false_suspicions": "how often one was suspected that ran and could be reached",
    "false_deaths": "how often one was declared dead that ran and could be reached",
    "deaths_across_walls": "how often one was declared dead that ran, behind a partition or a cut way",
    "record_seconds_half": "from publishing until half of the members knew the record",
    "record_seconds_99": "from publishing until 99 % of the members knew the record",
    "record_seconds_all": "from publishing until all members knew the record",
    "copies": "how often a publication reached a member, itself or a later version",
    "copy_seconds_median": "from publishing until half of all wanted copies were there",
    "copy_seconds_90": "from publishing until nine of ten wanted copies were there",
    "copy_seconds_last": "from publishing until the last wanted copy was there",
    "bound_ratio": "the slowest spread of a new file, over the least time the lines allow",
    "syncs_failed": "calls of sync that were answered with a failure",
    "sync_seconds_urgent": "the slowest call of sync of high or critical priority",
    "asked_missing": "what a sync asked for by name and its target does not hold in the end",
    "errands_left": "what absent nodes are still to be told to pull",
    "pulls_at_a_time": "the most artifacts that one peer was pulling at the same time",
    "training_ratio": "time to copy at peers that train, over that of the others: medians",
    "drain_ratio": "time to copy of what ephemeral nodes published, over that of the others: medians",
    "copies_lost_with_machines": "publications of which no copy was left when their machine went",
}
