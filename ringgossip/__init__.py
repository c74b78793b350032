"""The public API of ringgossip. Each name is imported lazily, on first use.

`import ringgossip` is cheap: trio, cryptography and yaml are loaded only when a name needs them. To add a
name, list it in the `TYPE_CHECKING` block, in `_HOMES` and in `__all__`; a test checks that they agree.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from ringgossip import errors, events
    from ringgossip.api.client import connect
    from ringgossip.config import PeerConfig
    from ringgossip.embedded.peer import open_peer, run_in_thread, run_peer
    from ringgossip.errors import RinggossipError

__version__ = "0.14.0"

# Name -> the module that defines it. A submodule maps to itself.
_HOMES = {
    "PeerConfig": "ringgossip.config",
    "RinggossipError": "ringgossip.errors",
    "connect": "ringgossip.api.client",
    "errors": "ringgossip.errors",
    "events": "ringgossip.events",
    "open_peer": "ringgossip.embedded.peer",
    "run_in_thread": "ringgossip.embedded.peer",
    "run_peer": "ringgossip.embedded.peer",
}

__all__ = [
    "PeerConfig",
    "RinggossipError",
    "connect",
    "errors",
    "events",
    "open_peer",
    "run_in_thread",
    "run_peer",
]


def __getattr__(name: str) -> Any:
    home = _HOMES.get(name)
    if home is None:
        raise AttributeError(f"module 'ringgossip' has no name {name!r}")
    module = import_module(home)
    value = module if home == f"ringgossip.{name}" else getattr(module, name)
    # Cache the value, so that this function runs once per name.
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
