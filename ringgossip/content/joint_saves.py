"""Joint saves: single files that are overwritten together, like `last/model.bin` and `last/optimizer.bin`.

Weights load beside the optimizer state of another step without any error. So each such version names its
*partners* in `Life.partners`: the other files of its folder that the save has changed. Only the state of an
optimizer ties files together, so unrelated models stay apart. Older peers ignore the field.

    partners = for each, the largest first: 4 bytes of its root, its file name in UTF-8, a slash
"""

import re
from collections.abc import Callable, Iterable, Mapping
from posixpath import basename, dirname, join
from typing import Final

from ringgossip.content.checkpoints import names_a_rank
from ringgossip.content.record import Record

_OPTIMIZER: Final = re.compile(r"(?<![a-z])(optim(i[sz]ers?)?(?![a-z])|opt[-_]?state|opt\.)", re.IGNORECASE)
_ROOT_BYTES: Final = 4
_PARTNER: Final = re.compile(rb"(.{%d})([^/]+)/" % _ROOT_BYTES, re.DOTALL)
_MAX_BYTES: Final = 400  # A record has 1,000.


def optimizer_stem(name: str) -> str | None:
    """Return how the files of an optimizer's save begin: `hex` for `hex_optimizer.pt`; else None."""
    file = basename(name)
    if file.endswith(".distcp") or names_a_rank(file):
        return ""  # Any shard of a distributed checkpoint may hold that state.
    found = _OPTIMIZER.search(file)
    return None if found is None else file[: found.start()].rstrip("-_.")


def pack_partners(files: Iterable[tuple[str, bytes]]) -> bytes:
    """Encode as many of these names and roots as fit into a record."""
    packed = b""
    for name, root in files:
        partner = root[:_ROOT_BYTES] + basename(name).encode() + b"/"
        if len(packed) + len(partner) <= _MAX_BYTES:
            packed += partner
    return packed


def partners_of(record: Record) -> dict[str, bytes]:
    """Return the name of each partner of a version, with the start of its root."""
    partners = _PARTNER.findall(record.life.partners)
    return {join(dirname(record.name), file.decode(errors="replace")): root for root, file in partners}


def last_whole(
    versions: Mapping[str, list[Record]], is_in_place: Callable[[str, bytes], bool] = lambda name, root: False
) -> dict[str, Record]:
    """Return each name's latest version that is ahead of no partner; leave out the names that have none.

    `versions` has the latest first. A partner that it does not name is not needed. One that was published
    since will do, because the user has then replaced it, or rolled it back, on its own.
    """
    left = {name: list(records) for name, records in versions.items()}

    def is_ahead(record: Record, partner: str, root: bytes) -> bool:
        if partner not in left:
            return False
        if not left[partner]:
            return not is_in_place(partner, root)
        best = left[partner][0]
        return not best.root.startswith(root) and best.life.published_at <= record.life.published_at

    while True:
        chosen = {name: records[0] for name, records in left.items() if records}
        ahead = [
            name
            for name, record in chosen.items()
            if any(is_ahead(record, partner, root) for partner, root in partners_of(record).items())
        ]
        if not ahead:
            return chosen
        for name in ahead:
            del left[name][0]
