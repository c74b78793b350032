"""Publish each checkpoint that Lightning saves."""

from typing import Any

import click
import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins.io import TorchCheckpointIO

import ringgossip


class Published(TorchCheckpointIO):
    def save_checkpoint(self, checkpoint: dict[str, Any], path: str, storage_options: object = None) -> None:
        super().save_checkpoint(checkpoint, path, storage_options)
        receipt = ringgossip.connect().publish("models", path, name="lightning.ckpt", replace=True)
        print(f"{path} is version {receipt.artifact.sequence}", flush=True)


class Model(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(64, 8)

    def training_step(self, batch: torch.Tensor, _: int) -> torch.Tensor:
        return (self.layer(batch) - 1).square().mean()

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.Adam(self.parameters())


@click.command(help=__doc__)
@click.argument("epochs", type=int)
def main(epochs: int) -> None:
    trainer = lightning.Trainer(
        accelerator="cpu",
        max_epochs=epochs,
        callbacks=[ModelCheckpoint(dirpath="checkpoints", filename="{epoch}")],
        plugins=[Published()],
        logger=False,
        enable_progress_bar=False,
    )
    trainer.fit(Model(), torch.utils.data.DataLoader(torch.randn(256, 64), batch_size=64))


if __name__ == "__main__":
    main()
