"""Which links a peer keeps, which routes it avoids, and how fast it may use them."""
