"""The tasks that carry out users' requests; see `protocol/requests/tasks.py`."""
