"""How is a module of ours started as a process of its own? With the very package that we are.

A child that is started by `python -m` may find another installation, or none: what a program did
to its `sys.path` counts only there.
"""

import gc
import os
import sys
from pathlib import Path

# Our own paths come last: a `pathlib` or `typing` that somebody installed from PyPI must not hide
# the standard library's.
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


_SWITCH_SECONDS = 0.005  # Python's own
_is_peer = False


def tune_for_peer() -> None:
    """Set up a process that does nothing but run a peer, once its modules are loaded."""
    global _is_peer
    _is_peer = True
    # A peer makes many objects and hardly any cycles.
    gc.freeze()
    gc.set_threshold(10_000)


def follow_lag(lag: float) -> None:
    """In such a process, let threads ask less often for the interpreter while its holder has no processor."""
    if _is_peer:
        sys.setswitchinterval(max(_SWITCH_SECONDS, lag / 2))  # not all of it, or it would cause itself


def command(module: str, python: str = sys.executable) -> list[str]:
    """Return the command that calls `main` of one of our modules."""
    # -P: a folder that happens to hold a `json.py` must not be imported from.
    # Not `ringgossip.__file__`: beside a clone of that name Python takes its folder for the package.
    package = str(Path(__file__).absolute().with_name("__init__.py"))
    return [python, "-P", "-c", _START, package, module, *filter(os.path.isabs, sys.path)]
