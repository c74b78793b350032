"""Small training programs that save as their frameworks do, for the benchmarks that interrupt them.

Adam gets the same gradient in every step, so each weight equals the number of steps so far. A checkpoint
that mixes the weights or the optimizer state of two steps therefore fails `Progress.resumed`.

Each program takes its folder of checkpoints, the checkpoint to resume from, and a `Progress`. Under
`torchrun`, this file runs one of them, which resumes from the highest step in its folder as such programs do.
"""

import os
import re
import shutil
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch

WEIGHTS = 1_000_000  # in each of two layers; with Adam's state a checkpoint has 24 MB
_FOREVER = 100_000


class Model(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.first = torch.nn.Parameter(torch.zeros(WEIGHTS))
        self.second = torch.nn.Parameter(torch.zeros(WEIGHTS))

    def forward(self, x: Any = None) -> dict[str, torch.Tensor]:
        return {"loss": -self.first.sum() - self.second.sum()}


def adam(model: torch.nn.Module) -> torch.optim.Optimizer:
    return torch.optim.Adam(model.parameters(), lr=1.0)


class Progress:
    """Reports `resumed STEP`, `saving STEP` and `saved STEP`, one a line."""

    def __init__(self, descriptor: int = 1, *, pause: float = 2.0, only_loads: bool = False) -> None:
        """`pause` is the seconds of training between two saves."""
        self._pause = pause
        self._descriptor = descriptor
        self._only_loads = only_loads
        self.step = 0

    def resumed(self, model: torch.nn.Module, optimizer: Any = None) -> None:
        """Raise `ValueError` if what was loaded is of several steps."""
        steps = {round(float(weights.detach().mean())) for weights in model.parameters()}
        states = {} if optimizer is None else optimizer.state_dict()["state"]
        steps |= {int(state["step"]) for state in states.values()}
        if len(steps) > 1 or (optimizer is not None and max(steps) and not states):
            raise ValueError(f"the checkpoint mixes the steps {sorted(steps)}, or lacks its optimizer")
        self.step = steps.pop()
        self._report("resumed")
        if self._only_loads:
            os._exit(0)

    def saving(self) -> None:
        time.sleep(self._pause)
        self.step += 1
        self._report("saving")

    def saved(self) -> None:
        self._report("saved")

    def _report(self, what: str) -> None:
        os.write(self._descriptor, f"{what} {self.step}\n".encode())


def _loop(model: Any, optimizer: Any, progress: Progress, save: Callable[[], object]) -> None:
    for _ in range(_FOREVER):
        model(None)["loss"].backward()
        optimizer.step()
        optimizer.zero_grad()
        progress.saving()
        save()
        progress.saved()


def torch_save(folder: Path, resume: Path | None, progress: Progress) -> None:
    """Overwrites one file."""
    model = Model()
    optimizer = adam(model)
    if resume is not None:
        state = torch.load(resume)
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])
    progress.resumed(model, optimizer)

    def save() -> None:
        torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, folder / "last.pt")

    _loop(model, optimizer, progress, save)


def accelerate(folder: Path, resume: Path | None, progress: Progress) -> None:
    """Deletes its only checkpoint before it saves the next. `folder` must be called `checkpoints`."""
    from accelerate import Accelerator
    from accelerate.utils import ProjectConfiguration

    project = ProjectConfiguration(str(folder.parent), automatic_checkpoint_naming=True, total_limit=1)
    accelerator = Accelerator(project_config=project, cpu=True)
    model = Model()
    model, optimizer = accelerator.prepare(model, adam(model))
    if resume is not None:
        accelerator.load_state(None if resume.parent == folder else str(resume))  # None: it chooses.
        (resume / f"random_states_{accelerator.process_index}.pkl").stat()  # It would go on without them.
    progress.resumed(model, optimizer)
    project.iteration = progress.step + 1
    if accelerator.num_processes == 1:  # It refuses to save over what a killed save has left.
        shutil.rmtree(folder / f"checkpoint_{project.iteration}", ignore_errors=True)
    _loop(model, optimizer, progress, accelerator.save_state)


def save_pretrained(folder: Path, resume: Path | None, progress: Progress) -> None:
    """Overwrites two shards and their index."""
    from transformers import PretrainedConfig, PreTrainedModel

    class Pretrained(PreTrainedModel):
        config_class = PretrainedConfig

        def __init__(self, config: PretrainedConfig) -> None:
            super().__init__(config)
            self.inner = Model()
            self.post_init()

        def forward(self, _x: Any) -> Any:
            return self.inner()

    model = Pretrained(PretrainedConfig())
    if resume is not None:
        model = Pretrained.from_pretrained(resume, config=PretrainedConfig(), local_files_only=True)
    progress.resumed(model)
    _loop(model, adam(model), progress, lambda: model.save_pretrained(folder / "model", max_shard_size="5MB"))


def lightning(folder: Path, resume: Path | None, progress: Progress) -> None:
    """Saves a new file, and then deletes the last."""
    import lightning.pytorch as pl

    class Module(pl.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.inner = Model()

        def configure_optimizers(self) -> Any:
            return adam(self)

        def on_train_start(self) -> None:
            progress.resumed(self, self.trainer.optimizers[0])

        def training_step(self, _batch: Any) -> Any:
            return self.inner()["loss"]

    class Checkpoint(pl.callbacks.ModelCheckpoint):
        def on_train_batch_end(self, *arguments: Any) -> None:
            progress.saving()
            super().on_train_batch_end(*arguments)
            progress.saved()

    callbacks = [Checkpoint(folder, every_n_train_steps=1)]
    trainer = pl.Trainer(callbacks=callbacks, max_steps=_FOREVER, logger=False, enable_progress_bar=False)
    trainer.fit(Module(), torch.utils.data.DataLoader(range(_FOREVER)), ckpt_path=resume)


def trainer(folder: Path, resume: Path | None, progress: Progress) -> None:
    """The Hugging Face Trainer with `save_total_limit=1`."""
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Report(TrainerCallback):
        def on_train_begin(self, args: Any, *_: Any, model: Any, optimizer: Any, **__: Any) -> None:
            if resume is not None and args.world_size > 1:
                (resume / f"rng_state_{args.process_index}.pth").stat()  # It would go on without them.
            progress.resumed(model, optimizer)

        def on_step_end(self, *_: Any, **__: Any) -> None:
            progress.saving()

        def on_save(self, *_: Any, **__: Any) -> None:
            progress.saved()

    arguments = TrainingArguments(
        str(folder),
        max_steps=_FOREVER,
        save_steps=1,
        save_total_limit=1,
        lr_scheduler_type="constant",
        max_grad_norm=0,
        use_cpu=True,
        ddp_backend="gloo" if "RANK" in os.environ else None,
        disable_tqdm=True,
        report_to=[],
    )
    model = Model()
    data = [{"x": 0.0}] * 1000
    job = Trainer(model, arguments, train_dataset=data, optimizers=(adam(model), None), callbacks=[Report()])
    job.train(resume_from_checkpoint=resume and (resume.parent == folder or str(resume)))  # True: it chooses.


def distributed(folder: Path, resume: Path | None, progress: Progress) -> None:
    """torch.distributed.checkpoint, which spreads the tensors over the ranks. Each deletes its last step."""
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(Model())
    optimizer = adam(model)

    def state() -> dict[str, Any]:
        return dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))

    if resume is not None:
        dcp.load(loaded := state(), checkpoint_id=resume)
        set_state_dict(
            model, optimizer, model_state_dict=loaded["model"], optim_state_dict=loaded["optimizer"]
        )
    progress.resumed(model, optimizer)

    def save() -> None:
        dcp.save(state(), checkpoint_id=folder / f"step-{progress.step}")
        shutil.rmtree(folder / f"step-{progress.step - 1}", ignore_errors=True)

    _loop(model, optimizer, progress, save)


def checkpoints(folder: Path) -> list[Path]:
    """Return what a folder has, the highest step first."""
    found = (path for path in folder.glob("*") if not path.name.startswith("."))
    return sorted(found, key=lambda path: [*map(int, re.findall(r"\d+", path.name))], reverse=True)


if __name__ == "__main__":
    torch.set_num_threads(1)
    top = Path(sys.argv[2])
    globals()[sys.argv[1]](top, next(iter(checkpoints(top)), None), Progress(pause=float(sys.argv[3])))
