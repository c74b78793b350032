"""`dedupe`: publish and deliver no games twice, although hosts have copies of a file."""
