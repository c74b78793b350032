"""One running peer, without its folders: the store, the engine that drives the core, and their helpers.

The capabilities above this package act through `Engine`. `node/` builds them, and adds the verbs.
"""
