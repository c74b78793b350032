"""The decisions about checkpoints, without I/O. The simulator runs them too."""
