"""Send the last games of a file that is renamed, rotated, moved away or deleted."""
