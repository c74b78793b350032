"""Which folders are listed as one artifact, and which file completes each.

Their names are released behaviour, so this table is frozen.
"""

import re
from typing import Final

from ringgossip.filters import SCORED_FOLDER

_LAST_FILES: Final = {
    re.compile(r"checkpoint-\d+"): "trainer_state.json",  # the Hugging Face Trainer
    re.compile(r"global_step_?\d+"): "",  # DeepSpeed
    re.compile(r"iter_\d{7,}"): "metadata.json",  # Megatron
    re.compile(r"checkpoint_(?!20[2-9]\d-?[01]\d-?[0-3]\d(?<!00)$)\d[\d_.-]*"): "",  # Ray; a day names a run
    SCORED_FOLDER: "",
}
# Orbax uses bare numbers, which also name the folders of seeds and jobs. Only this file tells them apart.
ORBAX_FILE: Final = "_CHECKPOINT_METADATA"
ORBAX_COMMIT: Final = "commit_success.txt"  # written too shortly before the rename for file times to show it
SAFETENSORS_TEMPORARY: Final = ".tmp??????"  # has its full size from the start, and outlives a killed save

_ONE_STEP: Final = re.compile(
    r"([-_]?(step|epoch|ep|iter|iteration|checkpoint|ckpt)[-_=]?\d+)+", re.IGNORECASE
)


def last_file(folder: str) -> str | None:
    """Return the file that completes a checkpoint folder: "" if none does, None for any other folder."""
    name = folder.removesuffix("/").rpartition("/")[2]
    return next((file for pattern, file in _LAST_FILES.items() if pattern.fullmatch(name)), None)


def is_step_folder(title: str) -> bool:
    """Return whether a folder is named like `step_500`, `000500` or `x.ckpt`. A bare `500` may be a seed."""
    return _ONE_STEP.fullmatch(title) is not None or re.fullmatch(r"0\d{4,}|.+\.ckpt", title) is not None
