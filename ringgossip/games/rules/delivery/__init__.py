"""What the planner of a delivery folder asks about games: which path shows a replaced player's file."""
