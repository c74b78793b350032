"""What the publisher calls for a checkpoint."""

from typing import Final

from ringgossip.checkpoints.pointer_texts import with_named_path
from ringgossip.checkpoints.rules.save_manifests import SaveStatements
from ringgossip.checkpoints.truncated_models import check_save
from ringgossip.folders.publishing.save_checks import SaveChecks

SAVE_CHECKS: Final = SaveChecks(check_save, with_named_path, SaveStatements)
