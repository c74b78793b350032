"""Read the older sync daemon's `distributed_hosts.yaml`, and derive one host's node.yaml from it."""

from ringgossip.config.hosts_file.deriving import collecting_rules, rules_for
from ringgossip.config.hosts_file.folders import shared_path_warning
from ringgossip.config.hosts_file.printing import node_yaml
from ringgossip.config.hosts_file.reading import is_hosts_file, read_consolidation, read_hosts_file
from ringgossip.config.hosts_file.rules import ClusterRules, HostRules

__all__ = [
    "ClusterRules",
    "HostRules",
    "collecting_rules",
    "is_hosts_file",
    "node_yaml",
    "read_consolidation",
    "read_hosts_file",
    "rules_for",
    "shared_path_warning",
]
