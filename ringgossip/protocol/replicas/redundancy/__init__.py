"""Are there enough copies, and who makes another when a holder is lost or leaves?

Begin with `repair.py` (a holder is lost) and `drain.py` (this node leaves).
"""
