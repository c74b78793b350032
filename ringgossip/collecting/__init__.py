"""One database of all games: what came from everywhere, each game once and whole.

`merging.py` reads replicas and fills databases; it knows SQLite and nothing of
peers. `reading.py` is what programs read the result with. `process.py` runs the
merging in a process of its own.
"""
