"""Play with the newest weights of `learner`, and never wait for them."""

import click
import torch

import ringgossip
from ringgossip.torch import latest


@click.command(help=__doc__)
@click.argument("last_version", type=int)
def main(last_version: int) -> None:
    model = torch.nn.Linear(64, 8)
    versions, seen = latest(ringgossip.connect(), "weights.pth", timeout=0), 0
    while seen < last_version:
        if version := next(versions, None):
            model.load_state_dict(version.state_dict)
            seen = version.artifact.sequence
            print(f"plays with version {seen}", flush=True)
        model(torch.randn(256, 64))  # Play here.


if __name__ == "__main__":
    main()
