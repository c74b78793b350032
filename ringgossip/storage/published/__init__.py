"""The user's own files: preparing them for publication, and noticing when they change or vanish."""
