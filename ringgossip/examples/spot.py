"""Save once more at a termination notice, and wait until another machine has that checkpoint."""

import sys
import threading

import click
import torch

import ringgossip


@click.command(help=__doc__)
def main() -> None:
    model = torch.nn.Linear(64, 8)
    optimizer = torch.optim.Adam(model.parameters())
    client = ringgossip.connect()
    events = client.listen()
    ending = threading.Event()

    def watch() -> None:
        for event in events:
            if isinstance(event, ringgossip.events.TerminationNoticed):
                ending.set()
                break

    threading.Thread(target=watch, daemon=True).start()
    print("training", flush=True)
    steps = 0
    while not ending.is_set():
        loss = (model(torch.randn(256, 64)) - 1).square().mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        steps += 1
    torch.save({"steps": steps, "model": model.state_dict(), "optimizer": optimizer.state_dict()}, "last.pth")
    receipt = client.publish("models", "last.pth", copies=1, timeout=90)
    if not receipt.holders:
        sys.exit("last.pth is on no other node")
    print(f"{steps} steps are safe on {', '.join(receipt.holders)}")


if __name__ == "__main__":
    main()
