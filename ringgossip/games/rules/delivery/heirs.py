"""Find the pairs of files that need a decision (`content/successions.py`), by their records alone."""

from collections.abc import Iterable
from enum import Enum, auto
from typing import Final

from ringgossip._base.remainder_names import source_name
from ringgossip.content.catalog import Unlisted
from ringgossip.content.extracts import is_extract
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.successions import (
    author_of,
    decision_in,
    file_id,
    is_heir_of_remainder,
    is_written_after,
    sequence_of,
)
from ringgossip.identity import PeerId
from ringgossip.identity.authority import EARLIER
from ringgossip.protocol.membership.node_metadata import DRAINED
from ringgossip.protocol.peer.queries import Queries

# A container is killed, and joins again at once. For this many seconds no member may suspect its old node.
_DETECTION_SECONDS: Final = 15.0
_CLOCK_DOUBT: Final = 5000  # milliseconds
_LATEST_REMAINDERS: Final = 2


def has_games(record: Record) -> bool:
    """Return whether a version is a file with games that its author has neither renamed nor emptied."""
    if record.kind != "games" or record.is_folder or is_extract(record.key) or record.attrs.renamed:
        return False
    return record.size > 0 and record.metadata.get("games_total") != 0


def is_gone(query: Queries, node: str) -> bool:
    """Return whether a node is no running member, or has drained and only waits to be switched off."""
    peer = query.peer_named(node)
    member = None if peer is None else query.member(peer)
    has_left = member is None or not member.is_live or DRAINED in member.facts.abilities
    return node != query.name and has_left


def are_by_token(query: Queries, *signers: PeerId) -> bool:
    """Return whether these nodes have joined with tokens, so that a new data folder gives them a new name."""
    certificates = map(query.certificate, signers)
    return all(certificate is not None and certificate.grant is not None for certificate in certificates)


def may_be_gone(query: Queries, earlier: Record, later: Record, now: float) -> bool:
    """Return whether the author of `earlier` may have just come back under a new name, that of `later`."""
    if query.is_suspected(earlier.signer):
        return True
    began_at = query.successions.heir_since(later) or later.attrs.published_at
    is_recent = abs(query.wall(now) - began_at / 1000) < _DETECTION_SECONDS
    return is_recent and are_by_token(query, earlier.signer, later.signer)


def left_behind(versions: Iterable[Record]) -> dict[Record, Record]:
    """Map the last version of each earlier file among those of one artifact to the first of the next file."""
    pairs: dict[Record, Record] = {}
    ordered = sorted(versions, key=lambda record: record.sequence)
    beginnings = {0}
    for at, heir in enumerate(ordered):
        began_at = heir.attrs.began_at
        if began_at in beginnings:
            continue
        beginnings.add(began_at)
        # A restored author may have published for a while before it heard of the versions that it had lost.
        before = (ordered[index] for index in reversed(range(at)))
        lost = (
            record for record in before if record.store != heir.store or record.attrs.resumed_at < began_at
        )
        if (last := next(lost, None)) is not None:
            pairs.setdefault(last, heir)
    return pairs


def follows_loss(record: Record) -> bool:
    """Return whether a file was begun over versions that its author had lost, and not under a new name."""
    _, first_run_at = record.attrs.runs[-1]
    return record.attrs.began_at > first_run_at and not record.attrs.is_rotated


class Proof(Enum):
    """When equal rows count as the same games only if they are a varied beginning of both files."""

    NONE = auto()  # A data folder was lost, so the heir is likely to continue the file.
    WITHOUT_IDS = auto()  # The file was rotated, so the heir is likely to have other games.
    ALWAYS = auto()  # They may well be the files of programs that have run side by side.


def needed_proof(query: Queries, earlier: Record, heir: Record) -> Proof:
    """Return how strictly two files must be compared."""
    if heir.key == earlier.key:
        return Proof.WITHOUT_IDS if heir.attrs.is_rotated else Proof.NONE
    if decision_in(earlier) is not None:
        return Proof.WITHOUT_IDS if query.successions.rotated_by(earlier) else Proof.NONE
    if heir.store == earlier.store or _has_run_beside(query, earlier, heir):
        return Proof.ALWAYS
    return Proof.NONE


def _has_run_beside(query: Queries, earlier: Record, heir: Record) -> bool:
    return is_written_after(earlier, query.successions.heir_since(heir) + _CLOCK_DOUBT)


def may_continue(query: Queries, earlier: Record, heir: Record) -> bool:
    """Return whether a file of another artifact may be the heir of `earlier`, once that author is gone."""
    if heir.key == earlier.key or heir.is_jsonl != earlier.is_jsonl or decision_in(heir) is not None:
        return False
    if heir.attrs.is_rotated and heir.origin != author_of(earlier):
        return False  # A machine that takes another's place begins with that one's file.
    since = query.successions.heir_since(heir)
    if decision := decision_in(earlier):
        player = query.successions.rotated_by(earlier)
        if player == heir.origin:
            return since > decision.began_at  # It may be a copy from just before the rotation.
        if player and not is_gone(query, player):
            return False  # No machine has taken its place.
        return since >= decision.heir_began_at and _may_have_played(query, earlier, heir)
    if heir.store == earlier.store and not follows_loss(heir):
        return False  # One data folder has published both, and was not restored, so no file was lost.
    if not _has_run_beside(query, earlier, heir):
        return since > earlier.attrs.began_at and _may_have_played(query, earlier, heir)
    # A user copies a player's games to a new machine, and the old one plays a little longer. The order by
    # `heir_since` keeps two such files from becoming each other's heirs, which would hide both.
    are_workers = query.is_by_worker(earlier) and query.is_by_worker(heir)
    return are_workers and is_gone(query, earlier.origin) and since > query.successions.heir_since(earlier)


def may_regain(remainder: Record, heir: Record) -> bool:
    """Return whether any version of a file may get the games back that it lacked when it was compared.

    A program deletes a merged database, and fills the new one from the same sources.
    """
    return heir.attrs.is_rotated and not heir.is_jsonl and is_heir_of_remainder(remainder, heir)


def _may_have_played(query: Queries, earlier: Record, heir: Record) -> bool:
    """Return whether the author of `heir` may have taken the place of the node that played `earlier`.

    A trainer has such games too, in a database that it has merged or in a copy that it has changed.
    """
    if heir.origin == author_of(earlier) or (query.is_by_worker(earlier) and query.is_by_worker(heir)):
        return True
    if heir.name != source_name(earlier.name) or (certificate := query.certificate(heir.signer)) is None:
        return False
    if certificate.grant is not None or decision_in(earlier) is not None:
        return True  # Neither tells when the node came, or when the games were played.
    enrolled_at = (certificate.not_before + EARLIER) * 1000
    was_there_before = is_written_after(earlier, int(enrolled_at) + _CLOCK_DOUBT)
    return not was_there_before or query.successions.folder_of(earlier) == heir.origin


def needs_decision(query: Queries, earlier: Record, heir: Record, now: float) -> bool:
    """Return whether a version that is left behind has games that no decision accounts for."""
    if not has_games(earlier) or query.version_state(earlier) or query.version_state(heir):
        return False
    if query.source_state(earlier) or query.successions.is_outranked(earlier):
        return False
    found = query.successions.about(earlier.name, file_id(earlier))
    if found is None or query.successions.has_returned(earlier):
        return True
    record, decision = found
    if decision.heir != file_id(heir):
        return False
    if decision.sequence < sequence_of(earlier):
        return True  # Its signer had missed the last games.
    if heir.attrs.is_rotated and query.unlisted(record) is Unlisted.EXPIRED:
        return True  # The earlier file has not expired, so its author has raised the lifetime since.
    # Its signer was lost before it had sent the remainder, or a program has written to the only copy.
    is_final = record.origin == query.name or query.is_gone_for_good(record.origin, now)
    return is_final and not query.unlisted(record) and query.is_lost(record)


def files_named(query: Queries, name: str) -> list[ArtifactKey]:
    """Return the artifacts of games with this name, and the latest remainders of each player.

    A player that rotates leaves a remainder every day, so the older ones cannot be compared in pairs. Their
    heirs are found like those with other names, by marks (`games/succession/overlaps.py`).
    """
    name = source_name(name)
    remainders = query.successions.remainders(name).values()
    latest = (record for of_player in remainders for record in of_player[-_LATEST_REMAINDERS:])
    return [record.key for record in (*query.namesakes("games", name), *latest)]
