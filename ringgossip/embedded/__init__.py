"""A peer embedded in a program: it runs in a process of its own, while the program runs.

The program loads `peer`, `requests`, `attachment` and `loops`. The
peer's process loads `child` and `serving`.
"""
