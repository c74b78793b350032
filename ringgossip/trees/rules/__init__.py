"""The decisions about trees, without I/O."""
