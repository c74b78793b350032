"""Who holds what? The versions on this node, those on other members, and how many copies that makes.

Begin with `inventory.py` (our copies), `claims.py` (why each stays) and `replica_map.py` (those of others).
"""
