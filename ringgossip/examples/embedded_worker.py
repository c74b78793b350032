"""Play with the newest model of `embedded_trainer` and send the games, with a peer of this program's own."""

from contextlib import closing, suppress
from pathlib import Path

import click

import ringgossip
from ringgossip.errors import TimedOut
from ringgossip.examples.tictactoe import UNTRAINED, load, open_games, record_games


@click.command(help=__doc__)
@click.option("--join", help="A token, or @FILE. Without it, the peer finds its settings as the commands do.")
@click.argument("last_version", type=int)
def main(join: str | None, last_version: int) -> None:
    model, version, path = UNTRAINED, 0, Path("tictactoe.db")
    # When the block ends, the peer hands its last games over to another node.
    with ringgossip.run_peer(join=join) as peer, closing(open_games(path)) as database:
        while True:
            record_games(database, model)
            peer.publish("games", path)  # The database may stay open.
            print(f"played with version {version}", flush=True)
            if version >= last_version:
                break
            with suppress(TimedOut):
                newer = peer.wait_for("models", "tictactoe.json", newer_than=version or None, timeout=1)
                model, version = load(Path(newer.path)), newer.sequence


if __name__ == "__main__":
    main()
