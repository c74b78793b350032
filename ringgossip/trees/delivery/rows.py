"""Carry out the verdicts that change no file, but only the ledgers.

One is the handover to `folders/`. A file that is appended to becomes a single, for example. Its next version
then extends or replaces the delivered file without a gap, and an inbox does not get again what a program has
taken.
"""

from collections.abc import Iterable
from contextlib import suppress

from ringgossip.folders.writing.folder import DeliveryFolder
from ringgossip.kinds import FILES
from ringgossip.protocol.catalog.delivered import Content, DeliveredPath
from ringgossip.trees.delivery.disk import Disk
from ringgossip.trees.delivery.planning import Action, Planning
from ringgossip.trees.rules.format import FOLDER, LINK
from ringgossip.trees.rules.verdicts import Row, Use, Verdict, row_of


def update_rows(planning: Planning, files: DeliveryFolder, actions: Iterable[Action]) -> None:
    """Blocks."""
    put, delete = [], []
    for verdict, subfolder, offer, row, found, _ in actions:
        if verdict in (Verdict.ADOPT, Verdict.STANDS_IN) and offer and found:
            use = Use.OURS if verdict is Verdict.ADOPT else Use.USERS
            put.append(
                row_of(offer, subfolder, use)._replace(
                    modified_ns=found.signature.mtime, run_due=bool(row and row.run_due)
                )
            )
            if found.is_single:
                files.forget(put[-1].path)
        elif verdict is Verdict.AWAY and row:
            put.append(row._replace(use=Use.AWAY))
        elif verdict is Verdict.FORGET and row:
            delete.append(row)
        elif verdict is Verdict.HAND_OVER and row and planning.ledger.at(row.path) == row:
            hand_over(planning, files, row)
    if put or delete:
        planning.ledger.change(put, delete)


def hand_over(planning: Planning, files: DeliveryFolder, row: Row) -> bool:
    """Move a row into the ledger of singles, if one outranks it; return whether the row is gone. Blocks."""
    rows = {other.subfolder: other for other in planning.ledger.named([row.name])}
    if rows.get(row.subfolder) != row:
        return row.subfolder not in rows
    rule, assigned = planning.assigned(row.name, planning.offers.of(row.name), rows)
    offer = assigned.get(row.subfolder)
    if rule is None or offer is None or not offer.is_single or offer.record is None:
        return False
    found = Disk(planning.folder).found_at(row.path, [(row.content, row.size)])
    entry = DeliveredPath(offer.record.key)
    if row.type == FOLDER:
        if offer.entry.type != FOLDER:
            with suppress(OSError):  # It has got files.
                (planning.folder / row.path).rmdir()
    elif found is not None and found.content == row.content and row.use == Use.OURS:
        if row.type == LINK:
            content = Content(target=row.content.removeprefix(">"))
        else:
            content = Content(row.content, found.signature.size, FILES.chunk_size)
        files.ledger.put(
            row.path, entry._replace(contents=(content,), signature=found.signature), durable=True
        )
    elif rule.once:
        files.ledger.put(row.path, entry._replace(taken=(row.content,)), durable=True)
    planning.ledger.change((), [row])
    return True
