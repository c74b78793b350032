"""What goes wrong in a simulated cluster, and when."""
