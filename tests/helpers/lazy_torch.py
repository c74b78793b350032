"""`torch`, imported at its first use: every worker collects every test file, and the import takes seconds."""

from importlib import import_module
from importlib.util import find_spec
from typing import Any

import pytest

needs_torch = pytest.mark.skipif(find_spec("torch") is None, reason="torch is not installed")


class _LazyTorch:
    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):  # pytest probes every global of a test file for such names.
            raise AttributeError(name)
        return getattr(import_module("torch"), name)


torch: Any = _LazyTorch()
