"""The configuration of a peer: every key with its unit, its default and who set it.

`settings` holds what a peer reads and is light; `load_config` loads pyyaml and
pydantic only when a file is really read.
"""

from ringgossip.config.loading import load_config
from ringgossip.config.settings import (
    DEFAULT_PORT,
    PRIORITIES,
    ROLES,
    STATES,
    Bandwidth,
    Budget,
    DiskRules,
    Keep,
    Knob,
    Memory,
    PeerConfig,
    RetentionRule,
    ShareFolder,
    Streams,
    Termination,
    knobs,
)
from ringgossip.kinds import FIRST_KINDS, normalise_kind
from ringgossip.strategies import strategy_words

# Public since 0.1.0. The registries in `kinds` and `strategies` also list what programs add later.
KINDS = FIRST_KINDS
STRATEGIES = strategy_words()
plural_kind = normalise_kind

__all__ = [
    "DEFAULT_PORT",
    "KINDS",
    "PRIORITIES",
    "ROLES",
    "STATES",
    "STRATEGIES",
    "Bandwidth",
    "Budget",
    "DiskRules",
    "Keep",
    "Knob",
    "Memory",
    "PeerConfig",
    "RetentionRule",
    "ShareFolder",
    "Streams",
    "Termination",
    "knobs",
    "load_config",
    "plural_kind",
]
