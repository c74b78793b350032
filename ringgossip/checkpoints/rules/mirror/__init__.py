"""The decisions behind `mirror: true`: which files to send together, and when a deleted file expires."""
