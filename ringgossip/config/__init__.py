"""A peer's configuration: every key with its unit, its default and the source of its value.

`settings` defines the values and is cheap to import. `load_config` imports PyYAML only when it is called.
"""

from ringgossip.config.loading import load_config
from ringgossip.config.settings import (
    PRIORITIES,
    ROLES,
    STATES,
    Bandwidth,
    Budget,
    DeliverRule,
    DiskRules,
    Keep,
    KeyDescription,
    Memory,
    PeerConfig,
    RetentionRule,
    ShareFolder,
    Streams,
    Termination,
    key_descriptions,
)
from ringgossip.config.values import DEFAULT_PORT
from ringgossip.kinds import FIRST_KINDS, normalise_kind
from ringgossip.strategies import strategy_words

# These names are public. They list only the built-in kinds and strategies; the registries in `kinds` and
# `strategies` also list those that a program adds.
KINDS = FIRST_KINDS
STRATEGIES = strategy_words()
plural_kind = normalise_kind
Knob = KeyDescription
knobs = key_descriptions

__all__ = [
    "DEFAULT_PORT",
    "KINDS",
    "PRIORITIES",
    "ROLES",
    "STATES",
    "STRATEGIES",
    "Bandwidth",
    "Budget",
    "DeliverRule",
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
