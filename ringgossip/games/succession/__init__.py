"""Decide once what becomes of the games of a lost data folder: see `docs/internals/replaced-machines.md`."""
