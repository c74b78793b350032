"""Complete programs to run with `python -m`, or to copy. They are no API: a release may change them."""
