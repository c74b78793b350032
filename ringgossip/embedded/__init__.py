"""The embedded peer: a child process that runs for as long as a program uses it.

The program imports `peer`, `attachment`, `launching` and `loops`.
The peer's process imports `child` and `serving`.
"""
