"""The rules of all capabilities, which the real and the simulated driver pass to the layers below them."""

from typing import Final

from ringgossip.bucket.rules.contents import Contents
from ringgossip.bucket.rules.machine import BucketMachine
from ringgossip.checkpoints.rules.copies.keep_checkpoints import CheckpointWindow
from ringgossip.checkpoints.rules.copies.previews import Previews
from ringgossip.checkpoints.rules.copies.turns import Turns
from ringgossip.checkpoints.rules.delivery.inbox import Inbox
from ringgossip.checkpoints.rules.delivery.saves import SaveDeliveries
from ringgossip.checkpoints.rules.delivery.scored_folders import ScoredFolders
from ringgossip.checkpoints.rules.machines import CheckpointMachines
from ringgossip.folders.rules.delivery.parts import PlannerParts
from ringgossip.games.rules.deleted_games.extraction import Extraction
from ringgossip.games.rules.deleted_games.hidden_deletions import HiddenDeletions
from ringgossip.games.rules.deleted_games.redundant_predecessors import RedundantPredecessors
from ringgossip.games.rules.delivery.replaced import ReplacedFiles
from ringgossip.games.rules.delivery.twins import Twins
from ringgossip.live.rules.announcing import Announcing
from ringgossip.live.rules.audience import Audience
from ringgossip.live.rules.batches import Batches
from ringgossip.live.rules.growing_files import GrowingFiles
from ringgossip.live.rules.outline import Outline
from ringgossip.live.rules.spreading import Spreading
from ringgossip.protocol.peer import Capabilities

CAPABILITIES: Final = Capabilities(
    bucket=BucketMachine,
    bucket_table=Contents,
    outline=Outline,
    audience=Audience,
    announcing=Announcing,
    batches=Batches,
    spreading=Spreading,
    growth=GrowingFiles,
    checkpoints=CheckpointMachines,
    previews=Previews,
    turns=Turns,
    checkpoint_window=CheckpointWindow,
    predecessors=RedundantPredecessors,
    extraction=Extraction,
    hidden_deletions=HiddenDeletions,
)
PLANNER_PARTS: Final = PlannerParts(
    saves=SaveDeliveries, inbox=Inbox, scored_folders=ScoredFolders, replaced=ReplacedFiles, twins=Twins
)
