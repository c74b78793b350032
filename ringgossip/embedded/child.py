"""The script that starts the process of an embedded peer; `attachment.py` runs it.

Standard input is a socket to the program that wants the peer. The first line on it
says among other things where that program finds its modules. So nothing but the
standard library is imported before it is read.
"""

import gc
import json
import pickle
import socket
import sys
from base64 import b64decode
from pathlib import Path

_LONGEST_ORDER = 64 * 1024 * 1024  # more than any configuration needs


def main() -> None:
    """Read what is to be done, and do it."""
    # Imports make thousands of objects and no garbage: looking for it takes a tenth of the start.
    gc.disable()
    parent = socket.socket(fileno=0)
    received = bytearray()
    while not received.endswith(b"\n"):
        part = parent.recv(65536)
        if not part or len(received) > _LONGEST_ORDER:
            return
        received += part
    order = json.loads(received)
    # First the folder of the program's own ringgossip: there may be another further down the path.
    sys.path[:] = [order["package"], *order["path"]]
    from ringgossip.config.loading import begin_loading
    from ringgossip.kinds import register_kind
    from ringgossip.strategies import register_strategy

    # What the program registered holds for its peer, and for the configuration that is read next.
    strategies, kinds = pickle.loads(b64decode(order["added"]))
    for strategy in strategies:
        register_strategy(strategy)
    for kind in kinds:
        register_kind(kind)

    # Read in a process of its own while everything else is imported: both take about as long.
    settings = begin_loading(Path(order["config"])) if order["config"] and not order["token"] else None
    from ringgossip.embedded.serving import serve

    sys.path.pop(0)
    gc.freeze()
    gc.enable()
    serve(order, parent, settings)


if __name__ == "__main__":
    main()
