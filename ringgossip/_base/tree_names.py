"""The names of a tree's records, by which the core recognises them. `trees/` has their formats.

A mirror of a million small files must not cost a million records. So it publishes one *tree*: an *index*,
the *pages* that list its entries, and the *packs* that hold their bytes. Together these are its *parts*.
"""

import re
from typing import Final

INDEX: Final = "index"
PACK: Final = "pack-"
PAGE: Final = "page-"
_PREFIX: Final = "tree.ringgossip/"
_PART: Final = re.compile(r"tree\.ringgossip/[^/]+/[0-9]{1,4}/(index|(pack|page)-[0-9]{1,9})", re.ASCII)


def tree_prefix(author: str, number: int) -> str:
    """Return how the names of an author's mirror begin. A cutoff would end a name of all authors."""
    return f"{_PREFIX}{author}/{number}/"


def is_tree_part(name: str) -> bool:
    return name.startswith(_PREFIX) and _PART.fullmatch(name) is not None


def is_tree_index(name: str) -> bool:
    return is_tree_part(name) and name.endswith(INDEX)


def is_pack(name: str) -> bool:
    return is_tree_part(name) and name.rpartition("/")[2].startswith(PACK)
