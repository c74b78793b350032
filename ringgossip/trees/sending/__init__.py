"""The author's side: from a mirrored folder to a signed tree."""
