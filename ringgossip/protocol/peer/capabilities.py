"""The state machines that the core uses, but does not import. `capabilities.py` at the top names them."""

from typing import NamedTuple

from ringgossip.protocol.interfaces.bucket import BucketRules
from ringgossip.protocol.interfaces.games import ExtractionRules, HiddenDeletionRules, PredecessorRules
from ringgossip.protocol.interfaces.live import AnnouncingRules, AudienceRules, BatchRules, OutlineRules


class Capabilities(NamedTuple):
    """The classes from which `Machines` constructs them."""

    bucket: type[BucketRules]
    outline: type[OutlineRules]
    audience: type[AudienceRules]
    announcing: type[AnnouncingRules]
    batches: type[BatchRules]
    predecessors: type[PredecessorRules]
    extraction: type[ExtractionRules]
    hidden_deletions: type[HiddenDeletionRules]
