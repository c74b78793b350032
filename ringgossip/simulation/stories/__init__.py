"""Stories: a cluster, what happens in it and what must hold, read from YAML and run."""
