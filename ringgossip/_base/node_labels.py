"""What people call a node. One that joined with a token has a hash for a name, and reports its host."""

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, Final

_COMMAND_OR_WORD: Final = re.compile(r"`[^`]*`|[^\s,;:()`]+")


def short_labels(members: Sequence[Mapping[str, Any]]) -> dict[str, str]:
    """Return the host of each member that it identifies, by name. Containers often share a host name."""
    uses = Counter(word for member in members for word in (member["name"], member.get("host")) if word)
    return {member["name"]: member["host"] for member in members if uses[member.get("host")] == 1}


def with_labels(text: str, labels: Mapping[str, str]) -> str:
    """Replace the names of nodes in a sentence by their `labels`, except in paths and commands."""
    return _COMMAND_OR_WORD.sub(lambda word: labels.get(word[0], word[0]), text) if labels else text
