"""When may this node delete a copy, and which copies does `keep:` evict?

Begin with `guard.py`, which checks every removal, also those that the other packages propose.
"""
