"""Build this node's metadata from its configuration, and apply a reloaded configuration."""

import socket
from dataclasses import replace

import ringgossip
from ringgossip._base.text import names_text
from ringgossip.bucket.rules.key_holders import WRITES, ability
from ringgossip.config import PeerConfig
from ringgossip.config.model import keys_of
from ringgossip.config.named_kinds import kinds_by_key
from ringgossip.errors import UsageError
from ringgossip.identity import Address
from ringgossip.kind_names import all_kinds
from ringgossip.protocol.core import Signer
from ringgossip.protocol.membership.node_metadata import (
    CROWDED,
    DRAINED,
    JUDGING,
    LEAF,
    LEAVING,
    LIMITS,
    MAX_BOOT,
    MAX_VERSION,
    NEAREST,
    NEWCOMER,
    NONCE_BYTES,
    MemberMetadata,
    kinds_of,
    make_meta,
    our_abilities,
)

_MAX_HOST_LENGTH = 64  # Linux's limit; node metadata has a size limit too


def metadata_of(
    config: PeerConfig,
    own: tuple[Address, ...],
    embedded: bool,
    joined: bool = False,
    https: int | None = None,
    named_kinds: tuple[str, ...] = (),
) -> MemberMetadata:
    """Return the node metadata that we advertise.

    `own` are the addresses of this machine, which count unless `advertise` is set.
    Only an `embedded` peer asks for a longer failure detection timeout, since its program may stall it.
    `joined` marks a token node, and `https` is our HTTPS port number. `named_kinds` are those of the start.
    """
    return MemberMetadata(
        addresses=config.advertise or own,
        role=config.role,
        ephemeral=config.ephemeral,
        provider=config.provider,
        storage_group=config.storage_group,
        zone=config.zone,
        patience=config.patience if embedded else 0.0,
        software=f"ringgossip {ringgossip.__version__}",
        abilities=our_abilities(joined, https, config.streams.per_peer, named_kinds)
        | (frozenset() if config.forward.enabled else {LEAF})
        | ({NEAREST} if len(own) > 1 and not config.advertise else frozenset()),
        host=_host_name() if joined else "",
    )


def check_room_in_metadata(facts: MemberMetadata, config: PeerConfig, signer: Signer) -> None:
    """Raise `UsageError` if long names of kinds would make our metadata too large on a bad day.

    It grows when this node drains, refuses each kind, or reaches a limit of `keep:`.
    """
    words = {LEAVING, DRAINED, NEWCOMER, CROWDED}
    words |= {LIMITS + limit.kind for limit in config.keep}
    words |= {JUDGING + share.kind for share in config.share if share.dedupe}
    if config.bucket is not None:
        words |= set(ability("0" * 8, "0" * 8, WRITES, kinds_of(facts.abilities), facts.abilities).split())
    refuses = tuple((kind, "status") for kind in kinds_of(facts.abilities))
    fullest = replace(
        facts, abilities=facts.abilities | words, refuses=refuses, disk_used=0.5, disk_free=2**50
    )
    try:
        make_meta(signer, config.cluster, fullest, MAX_BOOT, bytes(NONCE_BYTES), MAX_VERSION)
    except UsageError:
        raise UsageError(
            f"the names of this node's folders ({names_text(config.named_kinds)}) are too many or too long "
            "to tell the other members of: use fewer, or shorter ones"
        ) from None


def _host_name() -> str:
    """Return the host name, which users recognise more easily than the hash in a token node's name."""
    name = socket.gethostname()
    return name if len(name) <= _MAX_HOST_LENGTH and name.isprintable() else ""


# --- reloading ------------------------------------------------------------------------------------


def apply_reload(
    old: PeerConfig, new: PeerConfig, named_kinds: tuple[str, ...] = ()
) -> tuple[PeerConfig, tuple[str, ...], tuple[str, ...]]:
    """Return (configuration in effect, keys applied, changed keys that need a restart).

    Keys that need a restart keep their old values. That includes a key that mentions a kind which is not
    among the `named_kinds` of the start.
    """
    changed = [
        each for each in keys_of(PeerConfig) if getattr(old, each.attribute) != getattr(new, each.attribute)
    ]
    known = set(all_kinds(named_kinds))
    with_new_kind = {
        key.partition(".")[0] for key, kinds in kinds_by_key(new).items() if not known.issuperset(kinds)
    }
    reloaded = [each for each in changed if each.reload and each.attribute not in with_new_kind]
    applied = {each.attribute: getattr(new, each.attribute) for each in reloaded}
    return (
        replace(old, **applied, origins=new.origins, notices=new.notices),
        tuple(each.name for each in reloaded),
        tuple(each.name for each in changed if each not in reloaded),
    )
