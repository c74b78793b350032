"""Commands that only call a verb of the API. Arguments, options and help follow from its declaration."""

import inspect
from pathlib import Path
from typing import Any

import click

from ringgossip.api.arguments import argument_type
from ringgossip.api.declaring import to_json
from ringgossip.api.verbs import VERBS
from ringgossip.cli.options import Seconds, data_option, json_option, local_client
from ringgossip.cli.output import emit


def command_of(name: str) -> click.Command:
    """Return the command for a verb: required parameters become arguments, and the others options."""
    verb = VERBS[name.replace("-", "_")]

    @click.command(name, help=inspect.getdoc(verb.declared))
    @data_option
    @json_option
    def command(data: Path | None, as_json: bool, **given: Any) -> None:
        with local_client(data) as client:
            result = to_json(
                client._call(verb.call((), {key: given[key] for key in given if given[key] != ()}))
            )
        shown = result if isinstance(result, dict) else {verb.name: result}
        emit(shown, as_json, lambda: "\n".join(_lines(shown)))

    parameters = list(inspect.signature(verb.declared).parameters.values())[1:]
    command.params[:0] = [_parameter(each) for each in parameters if each.name != "progress"]
    return command


def _parameter(parameter: inspect.Parameter) -> click.Parameter:
    sent_as, flag = argument_type(parameter.annotation).json, f"--{parameter.name.replace('_', '-')}"
    if sent_as is dict or parameter.annotation is bytes or parameter.kind is parameter.POSITIONAL_ONLY:
        raise TypeError(f"the parameter {parameter.name} needs a command of its own")
    kind: Any = str if sent_as is list else sent_as
    if parameter.name in ("timeout", "deadline"):
        kind = Seconds()
    if parameter.default is parameter.empty:
        return click.Argument([parameter.name], type=kind, nargs=-1 if sent_as is list else 1, required=True)
    if sent_as is bool:
        return click.Option([f"{flag}/--no-{flag[2:]}"], default=parameter.default)
    return click.Option(
        [flag], type=kind, multiple=sent_as is list, default=parameter.default, show_default=True
    )


def _lines(value: Any) -> list[str]:
    """Format JSON data as indented `key: value` lines, with a dash before each entry of a list."""
    if isinstance(value, dict) and value:
        lines = []
        for key, entry in value.items():
            nested = _lines(entry)
            is_block = isinstance(entry, dict | list) and entry
            lines += [f"{key}:", *(f"  {line}" for line in nested)] if is_block else [f"{key}: {nested[0]}"]
        return lines
    if isinstance(value, list) and value:
        return [
            f"{' ' if index else '-'} {line}" for entry in value for index, line in enumerate(_lines(entry))
        ]
    return ["none" if value in (None, "", [], {}) else str(value)]
