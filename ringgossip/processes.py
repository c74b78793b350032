"""Child processes: start our modules in them, and keep our sockets out of forked ones."""

import contextlib
import os
import sys
from pathlib import Path
from typing import Protocol
from weakref import WeakSet

# --- starting ---------------------------------------------------------------------------------
#
# A child that is started by `python -m` may find another installation, or none: what a program did to its
# `sys.path` counts only there.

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


def command(module: str, python: str = sys.executable) -> list[str]:
    """Return the command that calls `main` of one of our modules."""
    # -P: a folder that happens to hold a `json.py` must not be imported from.
    # Not `ringgossip.__file__`: beside a clone of that name Python takes its folder for the package.
    package = str(Path(__file__).absolute().with_name("__init__.py"))
    return [python, "-P", "-c", _START, package, module, *filter(os.path.isabs, sys.path)]


# --- forking ----------------------------------------------------------------------------------
#
# Close our sockets and our lock in forked children, so that they do not outlive the peer.
#
# Training programs with an embedded peer fork workers. A child that keeps a copy holds the port and the store
# for as long as it lives, although the peer has ended.


class _Closable(Protocol):
    def close(self) -> None: ...


_ours: WeakSet[_Closable] = WeakSet()


def close_in_children(thing: _Closable) -> None:
    """Have a socket or file closed in every process that is forked off this one."""
    _ours.add(thing)


def _close_all() -> None:
    for thing in list(_ours):
        with contextlib.suppress(OSError):
            thing.close()
    _ours.clear()


os.register_at_fork(after_in_child=_close_all)
