"""What the catalog shows of checkpoints: their series, their order, and the newest of each run."""
