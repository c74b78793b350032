"""What a running peer reports about itself: its status, health, problems and metrics."""
