"""Let several processes play with the newest checkpoint of `train`."""

import multiprocessing
import sys

import click
import torch

import ringgossip
from ringgossip.client import Client


def play(client: Client, worker: int, versions: int) -> None:
    torch.set_num_threads(1)
    model, seen = torch.nn.Linear(64, 8), None
    for _ in range(versions):
        checkpoint = client.wait_for("models", "policy.pth", newer_than=seen, timeout=600)
        seen = checkpoint.sequence
        model.load_state_dict(torch.load(checkpoint.path, weights_only=True)["model"])
        print(f"worker {worker} plays with version {seen}", flush=True)
        # Play here; then look for a newer version.


@click.command(help=__doc__)
@click.argument("method", type=click.Choice(["spawn", "fork"]))
@click.argument("workers", type=int)
@click.argument("versions", type=int)
def main(method: str, workers: int, versions: int) -> None:
    multiprocessing.set_start_method(method)
    client = ringgossip.connect()
    running = [multiprocessing.Process(target=play, args=(client, n, versions)) for n in range(workers)]
    for worker in running:
        worker.start()
    for worker in running:
        worker.join()
    sys.exit(any(worker.exitcode for worker in running))


if __name__ == "__main__":
    main()
