"""The entry script of an embedded peer's process; `launching.py` runs it.

Standard input is a socket to the parent program. Its first line is a JSON start request
(`order`) that includes the parent's module path, so only the standard library may be
imported before that line is read.
"""

import contextlib
import gc
import json
import os
import pickle
import socket
import sys
from base64 import b64decode
from pathlib import Path

_MAX_ORDER_BYTES = 64 * 1024 * 1024  # more than any configuration needs


def main() -> None:
    """Read the start request from the parent, and run the peer."""
    # Imports allocate thousands of objects but no garbage; collecting would take a tenth of the startup time.
    gc.disable()
    parent = socket.socket(fileno=0)
    received = bytearray()
    while not received.endswith(b"\n"):
        part = parent.recv(65536)
        if not part or len(received) > _MAX_ORDER_BYTES:
            return
        received += part
    order = json.loads(received)
    with contextlib.suppress(OSError):  # The folder was deleted meanwhile.
        os.chdir(order.get("folder", "."))
    # The parent's own copy of ringgossip comes first: another copy may be installed elsewhere on the path.
    sys.path[:] = [order["package"], *order["path"]]
    from ringgossip._base.inherited_signals import reset_sigchld, unblock_signals
    from ringgossip.config.loading import begin_loading
    from ringgossip.errors import RinggossipError
    from ringgossip.kinds import register_kind
    from ringgossip.strategies import register_strategy
    from ringgossip.wire.control import pack, pack_error

    reset_sigchld()
    unblock_signals()

    # Register the program's custom strategies and kinds first, because the configuration may refer to them.
    strategies, kinds = pickle.loads(b64decode(order["added"]))
    for strategy in strategies:
        register_strategy(strategy)
    for kind in kinds:
        register_kind(kind)

    # Load the configuration in a subprocess, in parallel with the imports; PyYAML stays out of this process.
    settings = begin_loading(Path(order["config"])) if order["config"] and not order["token"] else None
    try:
        from ringgossip.embedded.serving import serve
    except RinggossipError as error:  # This Python lacks a module that the peer needs.
        parent.sendall(pack({"error": pack_error(error)}))
        return

    sys.path.pop(0)
    gc.freeze()
    gc.enable()
    serve(order, parent, settings)


if __name__ == "__main__":
    main()
