"""Uploads: which peer gets which chunk, with limits on concurrency, rate and daily volume."""
