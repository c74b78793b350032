"""Start one of our modules as a process of its own, from the very package that is running.

A child that is started by `python -m` may find another installation, or none: what a program did
to its `sys.path` counts only there.
"""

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


def command(module: str, python: str = sys.executable) -> list[str]:
    """Return the command that calls `main` of one of our modules."""
    # -P: a folder that happens to hold a `json.py` must not be imported from.
    # Not `ringgossip.__file__`: beside a clone of that name Python takes its folder for the package.
    package = str(Path(__file__).absolute().with_name("__init__.py"))
    return [python, "-P", "-c", _START, package, module, *filter(os.path.isabs, sys.path)]
