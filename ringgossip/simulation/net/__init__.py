"""The simulated network: latency, loss, partitions, lines with a rate, and connections."""
