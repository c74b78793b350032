"""The verbs that `api/verbs.py` declares, grouped by subject. `node/peer.py` collects them."""
