"""What a peer knows of itself and of the cluster, for `status`, `top` and `explain`."""
