"""`ringgossip collected`: show the merged game databases, and the games added since a sequence number."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import click

from ringgossip.cli.options import data_option, json_option, local_client
from ringgossip.cli.output import emit, table
from ringgossip.errors import OperationFailed, UsageError


@click.command("collected")
@click.option(
    "--since", metavar="N", type=click.IntRange(0), help="List games added or changed after sequence N."
)
@click.option("--board-type", metavar="B", help="Only games with this board type.")
@click.option("--num-players", metavar="N", type=int, help="Only games with N players.")
@data_option
@json_option
def collected_command(
    since: int | None, board_type: str | None, num_players: int | None, data: Path | None, as_json: bool
) -> None:
    """Show the databases into which this node merges all games: paths, game counts and origins.

    With --since, also list every game added or changed after that sequence number, oldest first.
    """
    from ringgossip.games.collecting.reading import Collected, board_stem

    with local_client(data) as client:
        collected = client.status().get("collected")
    if not collected or not collected["enabled"]:
        raise OperationFailed("this peer collects no games: write `collect: true` in its node.yaml")
    found = [Collected(Path(each["path"])) for each in collected["databases"]]
    if board_type is not None:
        board = board_stem(board_type)
        found = [each for each in found if each.path.stem.rpartition("_")[0] == board]
    if num_players is not None:
        found = [each for each in found if each.path.stem.endswith(f"_{num_players}p")]
    shown: dict[str, Any] = {"databases": [each.as_dict() for each in found]}
    shown |= {
        key: collected[key] for key in ("left_out", "refused", "paused", "behind", "troubles", "skipped")
    }
    if len(found) == 1:
        shown |= shown["databases"][0]
    if since is not None:
        if len(found) != 1:
            names = ", ".join(each.path.stem for each in found) or "none yet"
            raise UsageError(
                f"--since needs one database: select it with --board-type and --num-players ({names})"
            )
        shown["since"] = [game._asdict() for game in found[0].since(since)]
    emit(shown, as_json, lambda: _text(shown, since is not None, len(collected["databases"])))


def _text(shown: Mapping[str, Any], is_listed: bool, unfiltered: int) -> str:
    if is_listed:
        rows = [tuple(game.values()) for game in shown["since"]]
        if not rows:
            return "No games were added or changed."
        return table(("number", "game", "revision", "from", "database", "version"), rows, right=("number",))
    parts = []
    if shown["databases"]:
        parts.append(
            table(
                ("database", "games", "last number", "from"),
                [
                    (
                        each["path"],
                        each["games"],
                        each["sequence"],
                        ", ".join(f"{name} {games}" for name, games in sorted(each["origins"].items())),
                    )
                    for each in shown["databases"]
                ],
                right=("games", "last number"),
            )
        )
    elif unfiltered:
        parts.append("No collected database matches these filters.")
    else:
        parts.append("No finished game is here yet.")
    if shown["paused"]:
        parts.append(f"Paused: {shown['paused']}.")
    if shown["behind"]:
        parts.append(f"{shown['behind']} databases are still to be read.")
    if shown["left_out"]:
        rows = [(reason, count) for reason, count in shown["left_out"].items()]
        parts.append(table(("left out", "games"), rows, right=("games",)))
    if shown["skipped"]:
        games = [(game["game_id"], game["source"], game["reason"]) for game in shown["skipped"]]
        parts.append(table(("skipped game", "of", "because"), games))
    apart = [*shown["refused"].items(), *shown["troubles"].items()]
    if apart:
        parts.append(table(("not collected", "because"), apart))
    return "\n\n".join(parts)
