"""Small mechanisms that every package may use. Private: not part of the public API."""
