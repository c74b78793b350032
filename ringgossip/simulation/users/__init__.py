"""The users of simulated machines: their files, their commands, and the driver's work on their behalf.

Everything here reaches the core through the inputs and queries that the real driver in `node/` uses.
"""
