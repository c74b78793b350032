"""index.db, the SQLite database of the data folder: its connection, schema and queries."""
