"""Write batches of rollouts into a shared folder, and read those that have arrived."""

import gzip
import json
import time
from pathlib import Path
from typing import Any

import click

from ringgossip.examples.tictactoe import UNTRAINED, play_game

FOLDER = Path("rollouts")

main = click.Group(help=__doc__)


@main.command()
@click.argument("batches", type=int)
@click.option("--parquet", is_flag=True, help="Write Parquet instead of .jsonl.gz; needs pyarrow.")
def write(batches: int, parquet: bool) -> None:
    """On a worker: play, and write each batch to a new file."""
    FOLDER.mkdir(exist_ok=True)
    for _ in range(batches):
        games = (play_game(UNTRAINED, UNTRAINED) for _ in range(100))
        rows = [{"positions": positions, "result": result} for positions, result in games]
        # Files are sent while they grow, but not under a temporary name. So readers get only whole ones.
        temporary = FOLDER / f"batch-{time.time_ns()}.tmp"
        if parquet:
            import pyarrow.parquet

            pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), temporary)
        else:
            with gzip.open(temporary, "wt") as file:
                file.writelines(f"{json.dumps(row)}\n" for row in rows)
        temporary.rename(temporary.with_suffix(".parquet" if parquet else ".jsonl.gz"))


@main.command()
def read() -> None:
    """On the trainer: count the rollouts of each worker."""
    for worker in sorted(filter(Path.is_dir, FOLDER.glob("[!.]*"))):
        print(worker.name, sum(len(rows_of(batch)) for batch in worker.glob("batch-*")))  # Train here.


def rows_of(batch: Path) -> list[dict[str, Any]]:
    if batch.suffix == ".parquet":
        import pyarrow.parquet

        return list(pyarrow.parquet.read_table(batch).to_pylist())
    with gzip.open(batch, "rt") as file:
        return [json.loads(line) for line in file]


if __name__ == "__main__":
    main()
