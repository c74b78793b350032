"""The demo's npz files match numpy's. Its checkpoint is tested in `tests/test_torch.py`."""

from pathlib import Path

import numpy as np

from ringgossip.cli.demo.data import write_npz


def test_the_npz_of_the_demo_is_what_numpy_writes(tmp_path: Path) -> None:
    write_npz(tmp_path / "ours.npz", 30)
    with np.load(tmp_path / "ours.npz") as arrays:
        np.savez(tmp_path / "numpy.npz", **arrays)
    assert (tmp_path / "ours.npz").read_bytes() == (tmp_path / "numpy.npz").read_bytes()
