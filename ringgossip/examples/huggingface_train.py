"""Publish each checkpoint folder of the Hugging Face Trainer."""

from typing import Any

import click
import torch
from transformers import AutoModelForCausalLM, LlamaConfig, Trainer, TrainerCallback, TrainingArguments

import ringgossip


class Publish(TrainerCallback):
    def on_save(self, args: TrainingArguments, state: Any, control: Any, **_: Any) -> None:
        args.distributed_state.wait_for_everyone()  # Each process writes files of its own into the folder.
        if state.is_world_process_zero:
            folder = f"{args.output_dir}/checkpoint-{state.global_step}"
            receipt = ringgossip.connect().publish("models", folder, name="llama/", replace=True)
            print(f"{folder} is version {receipt.artifact.sequence}", flush=True)


@click.command(help=__doc__)
@click.argument("steps", type=int)
def main(steps: int) -> None:
    config = LlamaConfig(
        vocab_size=64, hidden_size=32, intermediate_size=64, num_hidden_layers=2, num_attention_heads=2
    )
    words = torch.arange(16)
    Trainer(
        AutoModelForCausalLM.from_config(config),
        TrainingArguments("run", max_steps=steps, save_steps=2, use_cpu=True, report_to="none"),
        train_dataset=[{"input_ids": words, "labels": words}] * 64,
        callbacks=[Publish()],
    ).train()


if __name__ == "__main__":
    main()
