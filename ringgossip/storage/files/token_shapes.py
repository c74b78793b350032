"""The shapes of common tokens, and a search for them in a piece of text.

A token with a prefix is known anywhere. A key without one looks like a git hash or like base64, so it counts
only after a word such as `api_key`. Nothing is required before a prefix, because there may be the `n` of an
escaped newline, or the end of a colour code.

A log may be read while its writer has flushed all but the last character of a token. So the start of a token
also counts, from `_MIN_CUT` characters on, if the file ends with it. The rest is then too long to be guessed.

Sources: the clients `huggingface_hub` and `wandb`, and GitHub's changelog of 2021-03-31 on token formats.
"""

import re
from typing import Final, NamedTuple

MAX_MATCH_BYTES: Final = 512  # No shape needs more text than this.
_MIN_CUT: Final = 16
_MIN_DISTINCT: Final = 6  # Fewer characters make a placeholder, such as `hf_xxxx...`.
_EXAMPLE: Final = b"EXAMPLE"  # It is in each key of AWS's documents.


class Shape(NamedTuple):
    """One form of a token. The group of `pattern` that matches is the random part."""

    what: str
    pattern: re.Pattern[bytes]  # It begins with a literal, which `re` finds several times faster.
    ignores_case: bool = False  # `pattern` is for the text in lower case.


def _exactly(characters: str, count: int) -> str:
    """Return a group for `count` of these characters, or for the first of them at the end of the text."""
    return rf"([{characters}]{{{count}}}(?![\w-])|[{characters}]{{{_MIN_CUT},{count}}}\Z)"


def _at_least(characters: str, count: int) -> str:
    """Like `_exactly`, for a token that may be longer."""
    return rf"([{characters}]{{{count}}}|[{characters}]{{{_MIN_CUT},{count}}}\Z)"


def _prefixed(what: str, pattern: str) -> Shape:
    return Shape(what, re.compile(pattern.encode()))


def _labelled(what: str, label: str, value: str) -> Shape:
    """Return the shape of a key that follows its label in a script, a command, YAML or escaped JSON."""
    between = r"(?:\\[nrt]|\W|value|default|type|str|key|relogin){1,32}"
    return Shape(what, re.compile(f"{label}{between}{value}".encode()), ignores_case=True)


_BASE62: Final = "A-Za-z0-9"
# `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` has the length of a token.
_NOT_WORDS: Final = rf"(?![a-z0-9]{{0,40}}+(?:[A-Z][a-z0-9]{{2,40}}+){{0,12}}+(?![{_BASE62}]))"
_JWT: Final = r"(eyJ[\w-]{16})"
_HEX_KEY: Final = "(?:local-)?" + _exactly("0-9a-f", 40)  # A private server of W&B adds that prefix.
_IN_NETRC: Final = r"\.ai[\s\S]{1,80}?password"
_NEWLINE: Final = r"(?:\r?\n|\\{1,2}n)"
_INDENTED_LINE: Final = rf"{_NEWLINE} [^\\\r\n]{{0,60}}+"
# The `key` of a section `wandb` in YAML, after up to five other indented lines, or the first in JSON.
_NESTED_KEY: Final = rf"(?::(?:{_INDENTED_LINE}){{0,5}}?{_NEWLINE} {{1,16}}|\W{{2,24}})(?:key|token)"
# A presigned URL names its key before a `/` or `&`, and has no secret.
_KEY_ID: Final = r"(?<![A-Z0-9]{5})([A-Z0-9]{16})(?![\w/%&])"

OURS: Final = (_prefixed("a token that admits machines to a cluster", r"ringgossip\d{1,9}_([\w-]{100})"),)
# Each row costs one pass over the text, so the forms with the same start share one.
COMMON: Final = (
    _prefixed("a token of Hugging Face", f"hf_(?:{_NOT_WORDS}{_exactly(_BASE62, 34)}|(?:oauth|jwt)_{_JWT})"),
    _prefixed("a key of Weights & Biases", "wandb_v1_" + _at_least(r"\w", 40)),
    _labelled(
        "a key of Weights & Biases",
        rf"wandb(?:[\W_]?(?:key|token|login)|{_IN_NETRC}|{_NESTED_KEY})",
        _HEX_KEY,
    ),
    _labelled("an API key, as of Weights & Biases", "api[_-]?key", _HEX_KEY),
    # The secret half has no prefix, and may be under any name. So the ID stands for it.
    _prefixed("a key of AWS", rf"A(?:KIA|SIA(?=[A-Z]{{0,15}}\d)){_KEY_ID}"),
    _labelled("a key of AWS", "secret[_-]?(?:access[_-]?key|(?<=aws_secret_)key)", _exactly("a-z0-9+/", 40)),
    _prefixed("a token of GitHub", rf"gh[oprsu]_(?:{_exactly(_BASE62, 36)}|\d{{1,20}}_{_JWT})"),
    _prefixed("a token of GitHub", "github_pat_" + _at_least(r"\w", 82)),
)


def find_token(text: bytes, shapes: tuple[Shape, ...], *, is_end: bool) -> tuple[Shape, int] | None:
    """Return the shape and the offset of a token in `text`; None if it has none.

    Unless the file ends here, a match that reaches the end is left to the search of the next piece, which
    must begin with the last `MAX_MATCH_BYTES` of this one.
    """
    lowered = text.lower() if any(shape.ignores_case for shape in shapes) else text
    for shape in shapes:
        for match in shape.pattern.finditer(lowered if shape.ignores_case else text):
            is_decided = is_end or match.end() < len(text)
            start, end = match.span(match.lastindex or 0)
            if is_decided and not _is_placeholder(text[start:end]):
                return shape, match.start()
    return None


def _is_placeholder(value: bytes) -> bool:
    return len(set(value)) < _MIN_DISTINCT or _EXAMPLE in value
