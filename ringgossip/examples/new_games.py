"""Print the collected games that the last run has not printed."""

import sqlite3
from contextlib import closing
from pathlib import Path

import click

import ringgossip


@click.command(help=__doc__)
def main() -> None:
    cursor = Path("exported")
    done = int(cursor.read_text()) if cursor.exists() else 0
    with ringgossip.connect() as client:
        games = client.collected(board_type="hex8", num_players=2)
    with closing(sqlite3.connect(games.path)) as database:
        for game in games.since(done):
            moves = database.execute(
                "SELECT move_json FROM game_moves WHERE game_id = ? ORDER BY move_number", (game.game_id,)
            ).fetchall()
            print(game.game_id, len(moves), "changed" if game.revision > 1 else "new")
            done = game.sequence
    cursor.write_text(str(done))


if __name__ == "__main__":
    main()
