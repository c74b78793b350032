"""The state machines that the core uses, but does not import. `capabilities.py` at the top names them."""

from typing import NamedTuple

from ringgossip.protocol.interfaces import live
from ringgossip.protocol.interfaces.bucket import BucketRules, BucketTable
from ringgossip.protocol.interfaces.checkpoints import CheckpointRules, PreviewRules
from ringgossip.protocol.interfaces.downloads import TurnRules
from ringgossip.protocol.interfaces.games import ExtractionRules, HiddenDeletionRules, PredecessorRules
from ringgossip.protocol.interfaces.retention import GrowthRules
from ringgossip.protocol.replicas.removal.keep_window import AnyWindow


class Capabilities(NamedTuple):
    """The classes from which `Machines` constructs them."""

    bucket: type[BucketRules]
    bucket_table: type[BucketTable]
    outline: type[live.OutlineRules]
    audience: type[live.AudienceRules]
    announcing: type[live.AnnouncingRules]
    batches: type[live.BatchRules]
    spreading: type[live.SpreadingRules]
    growth: type[GrowthRules]
    checkpoints: type[CheckpointRules]
    previews: type[PreviewRules]
    turns: type[TurnRules]
    checkpoint_window: type[AnyWindow]
    predecessors: type[PredecessorRules]
    extraction: type[ExtractionRules]
    hidden_deletions: type[HiddenDeletionRules]
