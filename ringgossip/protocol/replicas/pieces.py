"""A holder keeps the files of a numbered folder that a mirror ended, until it has a later folder in full.

Each file has a series of its own. Judged singly, the small files of the next checkpoint would displace their
predecessors while its large ones are still on their way, and leave the node with two halves.
"""

from collections import Counter
from collections.abc import Callable

from ringgossip.content.checkpoints import Step, kin_of, numbered_folders
from ringgossip.content.order import template
from ringgossip.content.record import Record
from ringgossip.content.sidecars import is_bundle
from ringgossip.protocol.replicas.inventory import Inventory


def has_later_folder(inventory: Inventory, folder: str, successors: list[Record]) -> bool:
    """Return whether the folder of one of these files has a counterpart here for each file of `folder`."""
    arriving = [record for record, _ in inventory.partial.values() if record.name.startswith(folder)]
    needed = _templates([*inventory.in_folder(folder), *arriving])
    old = Step.of("models", folder)
    candidates = {path for record in successors for path in numbered_folders(record.name)}
    later = (path for path in candidates if template(path) == old.template)
    return any(
        Step.of("models", path).succeeds(old) and needed <= _templates(inventory.in_folder(path))
        for path in later
    )


def has_kin_folder(inventory: Inventory, files: list[Record], successors: list[Record]) -> bool:
    """Like `has_later_folder`, for the `files` of a folder whose name does not show which one is later."""
    own = {path for record in files for path in numbered_folders(record.name)}
    others = {path for record in successors for path in numbered_folders(record.name)} - own
    return any(_templates(files, kin_of) <= _templates(inventory.in_folder(path), kin_of) for path in others)


def _templates(records: list[Record], pattern_of: Callable[[str], str] = template) -> Counter[str]:
    names = {record.name for record in records if record.kind == "models" and not is_bundle(record)}
    return Counter(map(pattern_of, names))
