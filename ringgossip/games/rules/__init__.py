"""The decisions about games, without I/O. The simulator runs them too."""
