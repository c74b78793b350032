"""Read a YAML file into plain values, recording the line and column of each.

PyYAML's constructor accepts duplicate keys and discards positions, so we walk its node tree instead. `checks`
defines how scalars are parsed. Anchors, aliases and merge keys (`<<:`) work as in PyYAML.

This module imports PyYAML, so import it only when loading a configuration.
"""

import codecs
import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import yaml

from ringgossip.config.checks import BOOL, FLOAT, INT, NULL, read_bool, read_number
from ringgossip.config.model import KeyPath as KeyPath
from ringgossip.config.model import dotted as dotted
from ringgossip.errors import ConfigError

# Limits for a hand-written file, enforced while it is read.
MAX_FILE_BYTES = 1024 * 1024
MAX_VALUES = 20_000
MAX_DEPTH = 50

# typographic quotes, as word processors insert them
_CURLY = tuple("\u2018\u2019\u201a\u201c\u201d\u201e\u00ab\u00bb")


@dataclass(frozen=True, slots=True, order=True)
class FilePosition:
    """A position in the file, counted from 1 as editors do."""

    line: int
    column: int


@dataclass(frozen=True, slots=True)
class Problem:
    """One error, with its position in the file."""

    position: FilePosition
    key: str
    text: str

    def line(self, file: str) -> str:
        """Return `file:line:column: key: what is wrong`."""
        key = f"{self.key}: " if self.key else ""
        return f"{file}:{self.position.line}:{self.position.column}: {key}{self.text}"


def refusal(file: str, problems: Iterable[Problem]) -> ConfigError:
    """Return an error with a line for each problem, in the order of the file."""
    ordered = sorted(problems, key=lambda problem: problem.position)
    return ConfigError("\n".join(problem.line(file) for problem in ordered))


@dataclass(slots=True)
class Document:
    """A parsed file: its values, the position of each key and value, and its YAML-level errors."""

    value: Any = None
    keys: dict[KeyPath, FilePosition] = field(default_factory=dict)
    values: dict[KeyPath, FilePosition] = field(default_factory=dict)
    problems: list[Problem] = field(default_factory=list)

    def position_of(self, path: KeyPath) -> FilePosition:
        """Return the position of the value at `path`, or of its nearest existing parent."""
        while path and path not in self.values:
            path = path[:-1]
        return self.values.get(path, FilePosition(1, 1))


class _Loader(yaml.SafeLoader):
    """A loader that only composes nodes, with our own implicit resolvers."""


_Loader.yaml_implicit_resolvers = {}
for _kind, _shape, _first in (
    ("int", INT, "-+0123456789"),
    ("float", FLOAT, "-+.0123456789"),
    ("bool", BOOL, "yYnNtTfFoO"),
    ("null", NULL, "~nN"),
    ("merge", re.compile(r"<<\Z"), "<"),
):
    # PyYAML selects resolvers by a scalar's first character; "" selects the one for an empty scalar.
    _letters = [*_first, *([""] if _kind == "null" else [])]
    _Loader.add_implicit_resolver(f"tag:yaml.org,2002:{_kind}", _shape, _letters)


def read_document(path: Path) -> Document:
    """Read the file at `path`. Recoverable errors are collected in `problems`.

    Raises `ConfigError` if the file is unreadable or is not valid YAML.
    """
    try:
        with path.open("rb") as file:
            raw = file.read(MAX_FILE_BYTES + 1)
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read: {error.strerror or error}") from None
    if len(raw) > MAX_FILE_BYTES:
        raise ConfigError(f"{path}: is larger than {MAX_FILE_BYTES} bytes; is it a configuration file?")
    return read_text(decoded(raw, path), str(path))


def decoded(raw: bytes, path: Path) -> str:
    """Decode UTF-8, or the UTF-16 that Notepad and PowerShell write. Raises `ConfigError` if that fails."""
    encoding = "utf-16" if raw.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig"
    try:
        return raw.decode(encoding)
    except UnicodeDecodeError as error:
        before = raw[: error.start].decode(encoding, "replace")
        line, column = before.count("\n") + 1, len(before) - before.rfind("\n")
        name = encoding.removesuffix("-sig").upper()
        raise ConfigError(f"{path}:{line}:{column}: is not {name} text; save the file as UTF-8") from None


def read_text(text: str, path: str) -> Document:
    """Parse YAML from `text`. `path` is the name to use in error messages."""
    document = Document()
    try:
        root = yaml.compose(text, Loader=_Loader)
        if root is not None:
            document.value = _Walk(document).value(root, ())
    except yaml.MarkedYAMLError as error:
        raise ConfigError(_broken(error, text, path)) from None
    except yaml.reader.ReaderError as error:
        line = text.count("\n", 0, error.position) + 1
        column = error.position - text.rfind("\n", 0, error.position)
        raise ConfigError(f"{path}:{line}:{column}: a control character is not allowed in YAML") from None
    except (_TooMuch, RecursionError) as error:
        much = error if isinstance(error, _TooMuch) else _TooMuch(_too_deep_position(text), _DEEP)
        where = f"{path}:{much.position.line}:{much.position.column}"
        raise ConfigError(f"{where}: {much}; is it a configuration file?") from None
    return document


# Advice for common mistakes: (PyYAML's message, whether to point at the construct's start, advice).
_ADVICE = (
    ("found character '\\t'", False, "found a tab: indent with spaces"),
    ("found character '`'", False, "remove the ``` lines, they are not part of the file"),
    ("that cannot start any token", False, "put this value in quotes"),
    ("expected <block end>", False, "this line is indented differently from those it belongs to"),
    ("could not find expected ':'", True, "write `key: value`, with a space after the colon"),
    ("mapping values are not allowed", False, "this line has a second `: `: put the value in quotes"),
    ("unknown escape character", False, "a backslash in double quotes is an escape: use single quotes"),
    ("expected alphabetic or numeric character", True, "put a value that begins with * or & in quotes"),
    ("undefined alias", False, "put a value that begins with * in quotes"),
    ("unexpected end of stream", True, "the quote that opens here is never closed"),
    ("found another document", False, "a second document begins here: a file holds one"),
)


def _broken(error: yaml.MarkedYAMLError, text: str, path: str) -> str:
    """Return an error line with the position of a YAML syntax error, and advice if we have any."""
    said = error.problem or error.context or ""
    began, advice = next(((began, text) for part, began, text in _ADVICE if part in said), (False, said))
    mark = (error.context_mark if began else error.problem_mark) or error.problem_mark or error.context_mark
    if mark is None:
        return f"{path}: is not valid YAML: {advice}"
    line, column = mark.line, mark.column
    lines = text.splitlines()
    for near in (line - 1, line):
        # A no-break space makes the value continue on the next line, where PyYAML reports the error.
        if 0 <= near < len(lines) and "\u00a0" in lines[near]:
            line, column = near, lines[near].index("\u00a0")
            advice = "found a no-break space, perhaps copied from a web page: use an ordinary space"
            break
    return f"{path}:{line + 1}:{column + 1}: is not valid YAML: {advice}"


class _TooMuch(Exception):
    """The file has too many values or is nested too deeply."""

    def __init__(self, position: FilePosition, text: str) -> None:
        super().__init__(text)
        self.position = position


_DEEP = "is nested too deeply"


def _too_deep_position(text: str) -> FilePosition:
    """Return where the nesting gets too deep. Uses the event API, which does not recurse."""
    depth = 0
    for event in yaml.parse(text, Loader=_Loader):
        depth += isinstance(event, yaml.CollectionStartEvent) - isinstance(event, yaml.CollectionEndEvent)
        mark = event.start_mark
        if depth > MAX_DEPTH and mark is not None:
            return FilePosition(mark.line + 1, mark.column + 1)
    return FilePosition(1, 1)


class _Walk:
    """Converts YAML nodes to values and records their positions."""

    def __init__(self, document: Document) -> None:
        self._document = document
        self._left = MAX_VALUES

    def value(self, node: yaml.Node, path: KeyPath) -> Any:
        self._count(node, len(path))
        self._document.values[path] = _position(node)
        if isinstance(node, yaml.MappingNode):
            return self._mapping(node, path)
        if isinstance(node, yaml.SequenceNode):
            return [self.value(entry, (*path, index)) for index, entry in enumerate(node.value)]
        return self._scalar(node, path)

    def _count(self, node: yaml.Node, depth: int) -> None:
        # Count values, because nested aliases can expand a few lines to billions of them.
        self._left -= 1
        if self._left < 0:
            raise _TooMuch(_position(node), "holds too many values")
        if depth >= MAX_DEPTH:
            # An alias can make a value contain itself.
            raise _TooMuch(_position(node), _DEEP)

    def _mapping(self, node: yaml.MappingNode, path: KeyPath) -> dict[str, Any]:
        found: dict[str, Any] = {}
        for key, (position, value_node) in self._entries(node, path, len(path)).items():
            key_path = (*path, key)
            self._document.keys[key_path] = position
            found[key] = self.value(value_node, key_path)
        return found

    def _entries(
        self, node: yaml.MappingNode, path: KeyPath, depth: int
    ) -> dict[str, tuple[FilePosition, yaml.Node]]:
        """Return key -> (its position, its value). Own keys override merged ones; so do earlier merges."""
        merged: dict[str, tuple[FilePosition, yaml.Node]] = {}
        own: dict[str, tuple[FilePosition, yaml.Node]] = {}
        for key_node, value_node in node.value:
            position, key = _position(key_node), key_node.value
            if depth > len(path):
                self._count(key_node, depth)
            if not isinstance(key_node, yaml.ScalarNode):
                self._problem(position, path, "a key must be a word")
            elif key_node.tag.endswith(":merge"):
                sources = value_node.value if isinstance(value_node, yaml.SequenceNode) else [value_node]
                for source in reversed(sources):
                    self._count(source, depth)
                    if isinstance(source, yaml.MappingNode):
                        merged |= self._entries(source, path, depth + 1)
                    else:
                        self._problem(
                            position, (*path, key), "must be a block or a list of blocks, as in `<<: *name`"
                        )
            elif key in own:
                text = f"appears a second time (first on line {own[key][0].line}); keep one"
                self._problem(position, (*path, key), text)
            else:
                own[key] = position, value_node
        return merged | own

    def _scalar(self, node: yaml.Node, path: KeyPath) -> Any:
        text, kind = str(node.value), node.tag.rpartition(":")[2]
        if kind == "null":
            return None
        if kind in ("str", "merge"):
            if text[:1] in _CURLY and text[-1:] in _CURLY and len(text) > 1:
                self._problem(
                    _position(node), path, f"{text[0]} is not a quotation mark in YAML: write ' or \""
                )
            return text
        if kind == "bool" and BOOL.match(text):
            return read_bool(text)
        if kind in ("int", "float") and FLOAT.match(text):
            return read_number(text)
        self._problem(_position(node), path, f"{text!r} is not a valid {node.tag.rpartition(':')[2]}")
        return None

    def _problem(self, position: FilePosition, path: KeyPath, text: str) -> None:
        self._document.problems.append(Problem(position, dotted(path), text))


def _position(node: yaml.Node) -> FilePosition:
    return FilePosition(node.start_mark.line + 1, node.start_mark.column + 1)
