"""Check a file, and have it hashed and signed."""
