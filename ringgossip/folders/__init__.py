"""The decisions about users' folders, without I/O. They stand above `PeerCore`, and query it."""
