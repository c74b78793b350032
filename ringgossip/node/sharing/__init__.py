"""`share:` and `fetch:`: folders whose finished files are published."""
