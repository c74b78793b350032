"""What the planner of a delivery folder asks about checkpoints: which files go together, and when."""
