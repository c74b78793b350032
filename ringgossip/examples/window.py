"""Keep a window of the newest collected games."""

import heapq
import sqlite3
from contextlib import closing

import click

import ringgossip


@click.command(help=__doc__)
@click.argument("size", type=int)
@click.argument("rounds", type=int)
def main(size: int, rounds: int) -> None:
    with ringgossip.connect() as client:
        games = client.collected(board_type="hex8", num_players=2)
    window: dict[object, str] = {}  # the time of each game, by id
    done = 0
    with closing(sqlite3.connect(games.path)) as database:
        for _ in range(rounds):
            for game in games.since(done):
                query = "SELECT ifnull(created_at, '') FROM games WHERE game_id = ?"
                window[game.game_id] = database.execute(query, (game.game_id,)).fetchone()
                done = game.sequence
            window = dict(heapq.nlargest(size, window.items(), key=lambda item: item[1]))
            print(*window)  # Train on these games here.


if __name__ == "__main__":
    main()
