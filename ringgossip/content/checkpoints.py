"""How training frameworks name their checkpoint folders, and which file they write last."""

import re
from typing import Final

_LAST_FILES: Final = {
    re.compile(r"checkpoint-\d+"): "trainer_state.json",  # the Hugging Face Trainer
    re.compile(r"global_step_?\d+"): "",  # DeepSpeed
    re.compile(r"iter_\d{7,}"): "metadata.json",  # Megatron
    re.compile(r"checkpoint_\d[\d_.-]*"): "",  # Ray, with a counter or a time
}
# Orbax uses bare numbers, which also name the folders of seeds and jobs. Only this file tells them apart.
ORBAX_FILE: Final = "_CHECKPOINT_METADATA"
ORBAX_COMMIT: Final = "commit_success.txt"  # written too shortly before the rename for file times to show it


def last_file(folder: str) -> str | None:
    """Return the file that completes a checkpoint folder: "" if none does, None for any other folder."""
    name = folder.removesuffix("/").rpartition("/")[2]
    return next((file for pattern, file in _LAST_FILES.items() if pattern.fullmatch(name)), None)


def checkpoint_of(name: str) -> str:
    """Return the outermost checkpoint folder in a name, with its slash; the name itself if it has none."""
    folders = (name[: slash.end()] for slash in re.finditer("/", name))
    return next((folder for folder in folders if last_file(folder) is not None), name)
