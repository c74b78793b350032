"""The interfaces of a running peer. `host` opens a peer with its control socket and its status port."""
