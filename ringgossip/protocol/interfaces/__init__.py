"""What the core needs from the rules of each capability, which it does not import."""
