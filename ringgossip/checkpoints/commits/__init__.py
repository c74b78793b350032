"""Shared folders with `commits: true`: the I/O for the decisions of `checkpoints/rules/commits.py`.

The program says when its save is complete, so this package imports none of the code that guesses that.
"""
