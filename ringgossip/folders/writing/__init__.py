"""Delivered files: what ringgossip put into a user's folder, and how it replaces and removes them."""
