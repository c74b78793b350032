"""Apply the next version of a database or a log to its replica, instead of writing a new file."""
