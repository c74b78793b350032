"""Import numpy without the threads of its linear algebra, which the peer never uses.

OpenBLAS starts a thread for each core when it is loaded, unless its variable says otherwise. The variable is
set only meanwhile, and not in `os.environ`, so that the user's commands do not inherit it.
"""

import importlib
import os
from threading import Lock
from typing import Final

_THREADS: Final = "OPENBLAS_NUM_THREADS"
_importing = Lock()


def load_numpy() -> None:
    """Import numpy. Thread-safe."""
    with _importing:
        os.putenv(_THREADS, "1")
        try:
            importlib.import_module("numpy")
        finally:
            if _THREADS in os.environ:
                os.putenv(_THREADS, os.environ[_THREADS])
            else:
                os.unsetenv(_THREADS)
