"""Which nodes should download a version, and how urgently does this one?

These decisions apply the policy (`protocol/policy/`) to the copies that exist. Begin with `wants.py`.
"""
