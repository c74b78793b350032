"""Rate models from the collected table `matches`."""

import sqlite3
from collections import defaultdict
from contextlib import closing

import click

import ringgossip


@click.command(help=__doc__)
def main() -> None:
    with ringgossip.connect() as client:
        matches = client.collected(table="matches", by=["hex8"])
    ratings: dict[str, float] = defaultdict(lambda: 1500.0)
    with closing(sqlite3.connect(matches.path)) as database:
        for match in matches.since(0):
            query = "SELECT winner, loser FROM matches WHERE id = ?"
            winner, loser = database.execute(query, (match.game_id,)).fetchone()
            gain = 32 / (1 + 10 ** ((ratings[winner] - ratings[loser]) / 400))
            ratings[winner] += gain
            ratings[loser] -= gain
    for model in sorted(ratings):
        print(model, round(ratings[model]))


if __name__ == "__main__":
    main()
