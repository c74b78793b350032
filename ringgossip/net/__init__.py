"""Networking between peers, on trio: TLS links, bulk connections for chunks, and datagrams."""
