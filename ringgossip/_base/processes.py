"""Child processes: run our modules in them, and close our sockets in forked ones."""

import contextlib
import os
import sys
from pathlib import Path
from typing import Protocol
from weakref import WeakSet

# --- starting ---------------------------------------------------------------------------------
# A child started with `python -m` may find a different ringgossip installation, or none, because it does not
# inherit changes to `sys.path`. The child therefore loads this package by its file path.

# Append the parent's paths, so that a `pathlib` or `typing` from PyPI cannot shadow the standard library.
_START = """
import sys
from importlib import import_module
sys.path += [path for path in sys.argv[3:] if path not in sys.path]
from importlib.util import module_from_spec, spec_from_file_location
spec = spec_from_file_location("ringgossip", sys.argv[1])
sys.modules["ringgossip"] = module_from_spec(spec)
spec.loader.exec_module(sys.modules["ringgossip"])
import_module(sys.argv[2]).main()
"""


def command(module: str, python: str = sys.executable) -> list[str]:
    """Return the command that calls `main` of one of our modules."""
    # Do not import from the working directory, which might hold a `json.py`. Avoid `ringgossip.__file__`:
    # next to a clone named ringgossip, Python takes that folder for the package.
    package = str(Path(__file__).absolute().parent.with_name("__init__.py"))
    return [python, "-P", "-c", _START, package, module, *filter(os.path.isabs, sys.path)]


# --- forking ----------------------------------------------------------------------------------
# Training programs with an embedded peer fork workers. A child that inherits our sockets and lock would hold
# the port and the store after the peer has stopped, so they are closed after a fork.


class _Closable(Protocol):
    def close(self) -> None: ...


_ours: WeakSet[_Closable] = WeakSet()


def close_in_children(thing: _Closable) -> None:
    """Register a socket or file to be closed in every child forked from this process."""
    _ours.add(thing)


def _close_all() -> None:
    for thing in list(_ours):
        with contextlib.suppress(OSError):
            thing.close()
    _ours.clear()


os.register_at_fork(after_in_child=_close_all)
