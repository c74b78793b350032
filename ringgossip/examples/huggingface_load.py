"""Load the newest checkpoint of `huggingface_train`."""

import click
from transformers import AutoModelForCausalLM

import ringgossip


@click.command(help=__doc__)
def main() -> None:
    artifact = ringgossip.connect().wait_for("models", "llama/", timeout=600)
    model = AutoModelForCausalLM.from_pretrained(artifact.path)
    print(f"version {artifact.sequence} has {model.num_parameters()} parameters")


if __name__ == "__main__":
    main()
