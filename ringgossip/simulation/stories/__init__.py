"""Stories: YAML scenarios that describe a cluster, its workload and faults, and the promises to check."""
