"""Notices about `match:` patterns that are valid, but probably not what the user means."""

import os
import re
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any

from ringgossip.config.settings import PeerConfig, ShareFolder
from ringgossip.filters import fits, globs_of

_BRACES = re.compile(r"(?<!\[)\{([^{}]*,[^{}]*)\}")
_MAX_FOLDERS = 1000  # searched for a name with braces


def empty_matches(keys: Mapping[str, Any]) -> Iterator[str]:
    """Yield a notice for each entry whose `match:` has no value. `keys` are valid, and as YAML gives them.

    `""` and `[]` are refused, but null is accepted.
    """
    for key in ("share", "deliver", "retention", "want", "want_filters"):
        entries = keys.get(key)
        for index, rule in enumerate(entries if isinstance(entries, list) else [entries]):
            if isinstance(rule, Mapping) and rule.get("match", "*") is None:
                yield (
                    f"{key}[{index}].match: is empty, so the entry applies to every name: "
                    'give a pattern, or write "*" if you mean that'
                )


def braces(config: PeerConfig) -> Iterator[str]:
    """Yield a notice for each pattern with a shell's `{a,b}`, unless a shared file has such a name."""
    lists: dict[str, Any] = {
        "share": config.share,
        "deliver": config.deliver,
        "retention": config.retention,
        "want": config.want_filters,
    }
    for key, rules in lists.items():
        for rule in rules:
            for glob in globs_of(rule.match):
                found = _BRACES.search(glob)
                if found and not (isinstance(rule, ShareFolder) and _has_match(rule, glob)):
                    before, after = glob[: found.start()], glob[found.end() :]
                    listed = ", ".join(f'"{before}{word}{after}"' for word in found[1].split(","))
                    yield f"{key}: {glob} fits only names with these braces: write the list [{listed}]"


def _has_match(share: ShareFolder, glob: str) -> bool:
    return any(
        fits(os.path.relpath(f"{folder}/{name}", share.folder), glob)
        for folder, folders, files in islice(os.walk(share.folder), _MAX_FOLDERS)
        for name in (*folders, *files)
    )
