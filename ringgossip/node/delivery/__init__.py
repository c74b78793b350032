"""The tasks behind `deliver:`. They connect the parts of `folders/` with those above it."""
