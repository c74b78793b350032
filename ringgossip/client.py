"""The public import path of the blocking client, which is defined in `api/client.py`."""

from ringgossip.api.client import Client, Listener, connect
from ringgossip.results import Artifact, Receipt, Version

__all__ = ["Artifact", "Client", "Listener", "Receipt", "Version", "connect"]
