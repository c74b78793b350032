"""The decisions behind `mirror: true`: which files are one save, and what a deletion ends."""
