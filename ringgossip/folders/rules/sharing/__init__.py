"""The decisions behind `share:`: when a file is published, and what follows when it is renamed."""
