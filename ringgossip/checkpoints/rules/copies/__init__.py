"""Which checkpoints a node downloads next, and which it keeps although they have ended."""
