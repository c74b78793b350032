"""Turn the decisions about a delivered folder into orders, and run its `run:` commands."""
