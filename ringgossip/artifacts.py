"""The import path that 0.2.0 had for the result tuples, which are defined in `results.py`."""

from ringgossip.results import Artifact, Receipt, Version

__all__ = ["Artifact", "Receipt", "Version"]
