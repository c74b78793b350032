"""Notice that `pip install --upgrade` has replaced this package while the process runs."""

import re
from pathlib import Path

# Not `ringgossip.__file__`: next to a clone named ringgossip, Python takes that folder for the package.
_INIT = Path(__file__).absolute().parent.with_name("__init__.py")


def _installed_release() -> str | None:
    """Return the release on disk; empty if there is none, as in a frozen program; None if unknown."""
    try:
        found = re.search(rb'^__version__ = "([\w.+]+)"', _INIT.read_bytes(), re.MULTILINE)
    except FileNotFoundError:
        return ""
    except OSError:
        return None
    return "" if found is None else found[1].decode()


_LOADED = _installed_release()


def replacement() -> str:
    """Return what has become of the package, such as "ringgossip 1.0 was installed"; else empty. Blocks."""
    installed = _installed_release()
    if installed is None or _LOADED in (installed, None):
        return ""
    return f"ringgossip {installed} was installed" if installed else "ringgossip was uninstalled"
