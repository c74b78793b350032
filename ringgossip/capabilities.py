"""The rules of all capabilities, which the real and the simulated driver pass to `PeerCore`."""

from typing import Final

from ringgossip.bucket.rules.machine import BucketMachine
from ringgossip.games.rules.deleted_games.extraction import Extraction
from ringgossip.games.rules.deleted_games.hidden_deletions import HiddenDeletions
from ringgossip.games.rules.deleted_games.redundant_predecessors import RedundantPredecessors
from ringgossip.live.rules.announcing import Announcing
from ringgossip.live.rules.audience import Audience
from ringgossip.live.rules.batches import Batches
from ringgossip.live.rules.outline import Outline
from ringgossip.protocol.peer import Capabilities

CAPABILITIES: Final = Capabilities(
    bucket=BucketMachine,
    outline=Outline,
    audience=Audience,
    announcing=Announcing,
    batches=Batches,
    predecessors=RedundantPredecessors,
    extraction=Extraction,
    hidden_deletions=HiddenDeletions,
)
