"""The tasks behind `share:` and `fetch:`. They connect the parts of `folders/` with those above it."""
