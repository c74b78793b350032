"""What shared and delivered folders do, without I/O. The simulator runs these rules too."""
