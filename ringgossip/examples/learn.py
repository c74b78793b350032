"""Train on the collected games while they arrive."""

import json
import sqlite3
import time
from contextlib import closing

import click
import torch

import ringgossip


@click.command(help=__doc__)
@click.argument("count", type=int)
def main(count: int) -> None:
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.Adam(model.parameters())
    client = ringgossip.connect()
    done, learnt = 0, 0
    while learnt < count:
        games = client.collected(board_type="hex8", num_players=2)
        if games.sequence == done:
            time.sleep(1)
            continue
        with closing(sqlite3.connect(games.path)) as database:
            for game in games.since(done):
                moves = database.execute(
                    "SELECT move_number, move_json FROM game_moves WHERE game_id = ?", (game.game_id,)
                ).fetchall()
                numbers = torch.tensor([[float(number)] for number, _ in moves])
                values = torch.tensor([[json.loads(move)["value"]] for _, move in moves])
                loss = (model(numbers) - values).square().mean()
                optimizer.zero_grad()
                loss.backward()
                optimizer.step()
                done, learnt = game.sequence, learnt + 1
        print(f"{learnt} games", flush=True)


if __name__ == "__main__":
    main()
