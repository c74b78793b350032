"""The wire format: the only package that reads bytes from strangers."""
