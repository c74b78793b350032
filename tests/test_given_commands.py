"""Every command that the manual, a help text or a message gives is accepted as it is written."""

import ast
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path
from unittest.mock import patch

import click
import pytest

from ringgossip._base.text import command_for, quoted
from ringgossip.cli.app import COMMANDS, app
from ringgossip.errors import UsageError
from tests.helpers.manual import REPOSITORY, TEXTS

_COMPUTED = """COMPUTED it's "a" $name"""  # stands for each `{...}` of an f-string
_UNQUOTED = "UNQUOTED"  # marks one that has not passed through `quoted`
_PLACEHOLDER = re.compile(r"^[A-Z_.]+$|COMPUTED|\$|\.\.\.|%s|\{")
_SHELL_OPERATOR = re.compile(r"[()<>|&;]+")
# These check combinations of flags in their body, and do nothing else before they connect to the peer.
_CHECKED_IN_BODY = {"wait", "versions", "rollback", "artifacts", "withdraw"}


class Connects(Exception):
    """The command has accepted its arguments."""


def inline_commands(text: str) -> Iterator[str]:
    """Yield what follows `ringgossip` between backticks. With a flag, the manual may leave that word out."""
    for span in re.findall(r"`([^`]+)`", text):
        span = " ".join(span.split())
        if found := re.match(r"(?:sudo |\w+=\S+ )*ringgossip (.+)", span):
            yield found[1]
        elif span.partition(" ")[0] in COMMANDS and " --" in span:
            yield span


def shell_commands(script: str) -> Iterator[str]:
    script = script.replace("\\\n", " ")
    yield from re.findall(r"\$\(ringgossip ([^()]+)\)", script)
    yield from re.findall(r"(?m)(?:^|[|&;$] ) *(?:sudo |exec |\w+=\S+ )*ringgossip (.+)", script)


def commands_of_manual() -> Iterator[tuple[str, str]]:
    for page, text in TEXTS.items():
        scripts = "".join(re.findall(r"(?ms)^ *```(?:bash|sh)\n(.*?)^ *```", text))
        for line in (*shell_commands(scripts), *inline_commands(re.sub(r"```\w*", "", text))):
            yield page, line


def is_call_of(node: ast.AST, function: str) -> bool:
    return isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id == function


def sample_arguments(call: ast.Call) -> list[object]:
    """Return a call's constants, and an awkward name for each other argument, except an optional tail."""
    given = call.args[:-1] if len(call.args) > 1 and isinstance(call.args[-1], ast.Starred) else call.args
    return [word.value if isinstance(word, ast.Constant) else _COMPUTED for word in given]


def sample_text(part: ast.Constant | ast.FormattedValue) -> str:
    """Return what a part of an f-string may come to."""
    if isinstance(part, ast.Constant):
        return part.value
    if is_call_of(part.value, "quoted"):
        return quoted(*sample_arguments(part.value))
    if is_call_of(part.value, "command_for"):
        return command_for(*sample_arguments(part.value))
    is_number_or_constant = part.format_spec is not None or ast.unparse(part.value).isupper()
    return "COMPUTED" if is_number_or_constant else _UNQUOTED


def strings_in(node: ast.AST) -> Iterator[str]:
    if isinstance(node, ast.JoinedStr):
        yield "".join(map(sample_text, node.values))
    elif is_call_of(node, "quoted") or is_call_of(node, "command_for"):
        yield sample_text(ast.FormattedValue(node, conversion=-1))
    elif isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield node.value
    else:
        for child in ast.iter_child_nodes(node):
            yield from strings_in(child)


@cache
def messages() -> list[tuple[str, str]]:
    return [
        (path.name, text)
        for path in (REPOSITORY / "ringgossip").rglob("*.py")
        for text in strings_in(ast.parse(path.read_text(encoding="utf-8")))
    ]


def commands_of_messages() -> Iterator[tuple[str, str]]:
    for location, text in messages():
        if "ringgossip " in text or " --" in text:
            # Without backticks, a sentence may begin with our name too.
            lines = shell_commands(text.replace(": ringgossip ", "\nringgossip "))
            bare = (line for line in lines if line.partition(" ")[0] in COMMANDS)
            for line in (*inline_commands(text), *bare):
                yield location, line


def words_of(line: str) -> list[str]:
    lexer = shlex.shlex(
        re.sub(r" 2>| \[.*?\]", lambda found: " >" * (">" in found[0]), line),
        posix=True,
        punctuation_chars=True,
    )
    lexer.whitespace_split = True
    words = []
    for word in lexer:
        if _SHELL_OPERATOR.fullmatch(word) or word == f"--{_COMPUTED}":
            break
        words.append(word)
    return words


def parse(words: list[str]) -> None:
    """Raise a usage error unless the command line takes these words. Placeholders may have any type."""
    command, words = app, [word for word in words if word != "..."]
    while isinstance(command, click.Group) and words and not words[0].startswith("-"):
        if _PLACEHOLDER.search(words[0]):
            return
        _, command, words = command.resolve_command(click.Context(command), words)
    is_mention = not words or words[0].startswith("-")  # Prose may name only a command and some flags.
    convert = click.Parameter.process_value

    def lenient(parameter: click.Parameter, context: click.Context, value: object) -> object:
        try:
            return convert(parameter, context, value)
        except click.MissingParameter:
            raise
        except click.BadParameter:
            if isinstance(parameter.type, click.Path | click.File) or _PLACEHOLDER.search(str(value)):
                return 1
            raise

    try:
        with patch.object(click.Parameter, "process_value", lenient), suppress(click.exceptions.Exit):
            context = command.make_context(command.name, list(words))
            if command.name in _CHECKED_IN_BODY:
                module = sys.modules[command.callback.__module__]
                with patch.object(module, "local_client", side_effect=Connects), suppress(Connects), context:
                    command.invoke(context)
    except click.MissingParameter, click.BadOptionUsage:
        if not is_mention and words != [_COMPUTED]:
            raise


def mistake_in(line: str) -> str:
    if _UNQUOTED in line:
        return "a computed word must pass through `quoted`"
    try:
        parse(words_of(line))
    except (click.UsageError, UsageError, ValueError) as error:
        return repr(error)
    return ""


@pytest.mark.slow
@pytest.mark.parametrize("source", [commands_of_manual, commands_of_messages])
def test_every_given_command_parses(source, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    given = sorted(set(source()))
    assert len(given) > 150
    wrong = [f"{location}: {line}: {mistake}" for location, line in given if (mistake := mistake_in(line))]
    assert not wrong, "\n".join(wrong)


@pytest.mark.parametrize(
    "line",
    [
        "wait models --all",
        "rollback models best",
        "rollback models best --to last",
        "gc --all",
        "config list",
    ],
)
def test_wrong_command_is_found(line: str) -> None:
    assert mistake_in(line)


@pytest.mark.slow
def test_paths_are_quoted_in_advised_flags_and_other_programs() -> None:
    advice = r"(--(data|config|may|reads|deliver) |\b(chmod|chown|rm|mv|scp) [^`,\n]*)"
    assert not [(location, text) for location, text in messages() if re.search(advice + _UNQUOTED, text)]


@pytest.mark.slow
def test_advised_commands_take_a_name_that_begins_with_a_dash() -> None:
    with patch(f"{__name__}._COMPUTED", "-COMPUTED"):
        texts = messages.__wrapped__()
    takes_name_for_flag = r"ringgossip (wait|versions|rollback) (?!--)(?!\S+ --)\S+ -COMPUTED"
    assert [(location, text) for location, text in texts if re.search(takes_name_for_flag, text)] == []


def test_one_helper_does_all_quoting() -> None:
    sources = (REPOSITORY / "ringgossip").rglob("*.py")
    quoting = [
        path.name for path in sources if re.search(rb"shlex(\.| import )(quote|join)", path.read_bytes())
    ]
    assert quoting == ["text.py"]


@pytest.mark.parametrize("name", [_COMPUTED, "$(echo x);*.db", "--all", "-x y"])
def test_name_survives_the_shell_and_the_parser(name: str) -> None:
    script = (
        f"ringgossip() {{ printf '%s\\n' \"$@\"; }}; {command_for('rollback', 'models', name, '--to', 1)}"
    )
    words = subprocess.check_output(["sh", "-c", script], text=True).splitlines()
    verb, command, arguments = app.resolve_command(click.Context(app), words)
    assert command.make_context(verb, arguments).params["name"] == name
