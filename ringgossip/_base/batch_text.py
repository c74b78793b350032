"""Reword the identifiers of a queue's batches in text for people.

A user knows items, and has never chosen a name such as `rollouts/w/outbox.ringgossip/w/3`. Over a hundred
messages may contain an artifact's key, so they are reworded where they leave: in problems, errors, the log
and the output of commands. `service/cluster.html` does the same. Fields for programs keep the identifier.
"""

import re
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Final

from ringgossip._base.text import names_text, printable, quoted

_MARKER: Final = "/outbox.ringgossip/"
# A key with an optional `@VERSION`. One that is the end of a longer path is a file in a data folder.
_KEY: Final = r"(?<![\w./-])[\w-]+/[\w.-]+/outbox\.ringgossip/[\w.-]+/[0-9]+(?:@[0-9]+)?(?![\w/-]|\.\w)"
_KEYS: Final = rf"{_KEY}(?:(?:, | and ){_KEY})*"
_COMMAND: Final = r"`ringgossip\b[^`\n]*`"
_MAX_PATHS: Final = 3


def is_batch_key(artifact: str) -> bool:
    """Return whether `kind/origin/name`, with or without `@VERSION`, identifies a batch."""
    return _MARKER in artifact and re.fullmatch(_KEY, artifact) is not None


def reword_batches(text: str, paths_of: Callable[[str], Sequence[str]] = lambda artifact: ()) -> str:
    """Return `text` with each batch's key as `a batch of rollouts from worker-3`.

    `paths_of` returns the paths of a batch's items, of which the first are added in brackets. File paths and
    advised commands stay as they are, so that they can be pasted.
    """
    if _MARKER not in text:
        return text

    def reword(found: re.Match[str]) -> str:
        if found[0].startswith("`"):
            return found[0]
        artifacts = re.findall(_KEY, found[0])
        paths = [printable(path) for artifact in artifacts for path in paths_of(artifact)]
        if paths:
            return f"{_describe(artifacts)} ({names_text(paths, _MAX_PATHS)})"
        return _describe(artifacts)

    return re.sub(f"{_COMMAND}|{_KEYS}", reword, text)


def _describe(artifacts: Sequence[str]) -> str:
    counts = Counter(tuple(artifact.split("/")[:2]) for artifact in artifacts)
    phrases = []
    for (kind, origin), count in counts.items():
        amount = "a batch" if count == 1 else f"{count} batches"
        phrases.append(f"{amount} of {kind} from {origin}")
    return names_text(phrases, len(phrases))


def explain_advice(artifact: str) -> str:
    """Return the remedy that says where to learn why an artifact is not copied."""
    if is_batch_key(artifact):
        return "`ringgossip status` on a node with its inbox says why"
    return f"`ringgossip explain {quoted(artifact)} NODE` says why"
