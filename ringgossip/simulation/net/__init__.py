"""The simulated network: latency, loss, partitions, bandwidth limits and connections."""
