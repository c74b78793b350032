"""Checks of the whole data folder: recovery at startup, scrubbing, and what takes the space."""
