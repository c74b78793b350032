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
    Memory,
    PeerConfig,
    RetentionRule,
    ShareFolder,
    Streams,
    Termination,
    key_descriptions,
)
from ringgossip.config.values import DEFAULT_PORT

__all__ = [
    "DEFAULT_PORT",
    "PRIORITIES",
    "ROLES",
    "STATES",
    "Bandwidth",
    "Budget",
    "DeliverRule",
    "DiskRules",
    "Keep",
    "Memory",
    "PeerConfig",
    "RetentionRule",
    "ShareFolder",
    "Streams",
    "Termination",
    "key_descriptions",
    "load_config",
]
