"""Find out why a simulated run failed: traces, their differences, and the fewest faults that it needs."""
