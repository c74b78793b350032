"""A running peer: builds the capabilities on an engine, and has the verbs and the background tasks."""
