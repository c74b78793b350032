"""Replica management: what this peer holds, who else holds it, repair of missing copies, and eviction."""
