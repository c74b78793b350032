"""Collecting: merge the complete games of all nodes' databases into deduplicated local databases.

`merging.py` reads replicas and fills the collected databases; it uses only SQLite and knows nothing about
peers. `reading.py` is the API for reading the result. `process.py` runs the merge in a separate process.
"""
