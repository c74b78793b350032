"""Publish new weights after each step, in the background."""

import click
import torch

import ringgossip
from ringgossip.torch import save


@click.command(help=__doc__)
@click.argument("steps", type=int)
def main(steps: int) -> None:
    model = torch.nn.Linear(64, 8)
    optimizer = torch.optim.Adam(model.parameters())
    client = ringgossip.connect()
    for _ in range(steps):
        loss = (model(torch.randn(256, 64)) - 1).square().mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        save(client, model.state_dict(), "weights.pth")


if __name__ == "__main__":
    main()
