"""Train, and publish each checkpoint."""

from pathlib import Path

import click
import torch

import ringgossip


@click.command(help=__doc__)
@click.argument("epochs", type=int)
def main(epochs: int) -> None:
    model = torch.nn.Linear(64, 8)
    optimizer = torch.optim.Adam(model.parameters())
    client = ringgossip.connect()
    for epoch in range(epochs):
        for _ in range(100):
            loss = (model(torch.randn(256, 64)) - 1).square().mean()
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
        torch.save({"epoch": epoch, "model": model.state_dict()}, "policy.tmp")
        Path("policy.tmp").replace("policy.pth")
        receipt = client.publish("models", "policy.pth")
        print(f"epoch {epoch}: loss {loss.item():.3f}, version {receipt.artifact.sequence}", flush=True)


if __name__ == "__main__":
    main()
