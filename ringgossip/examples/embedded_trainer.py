"""Learn from the games of each `embedded_worker`, and publish a model whenever there are new ones."""

import time
from pathlib import Path

import click

import ringgossip
from ringgossip.examples.tictactoe import Learner, save


@click.command(help=__doc__)
@click.argument("versions", type=int)
def main(versions: int) -> None:
    learner, path = Learner(), Path("tictactoe.json")
    # This uses the peer that runs here, or else starts one. Its node must want games, as a trainer does.
    with ringgossip.run_peer() as peer:
        while versions > 0:
            databases = peer.artifacts("games", name="tictactoe.db")
            if not sum(learner.learn(games.origin, Path(games.path)) for games in databases if games.path):
                time.sleep(0.5)
                continue
            save(model := learner.model(), path)
            receipt = peer.publish("models", path)
            print(f"version {receipt.artifact.sequence} has learnt from {model['games']} games", flush=True)
            versions -= 1


if __name__ == "__main__":
    main()
