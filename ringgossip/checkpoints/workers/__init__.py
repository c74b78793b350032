"""What a worker gets from its delivery folder: the next checkpoint, and those that it has missed."""
