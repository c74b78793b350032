"""Access to files and folders on disk: reading, writing, syncing, and who has them open."""
