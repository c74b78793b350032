"""The bucket as a holder: what it has, and which member uploads to it and fetches from it."""
