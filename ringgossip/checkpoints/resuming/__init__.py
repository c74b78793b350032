"""What a trainer finds when it resumes: its own broken saves, and the path to load after a rollback."""
