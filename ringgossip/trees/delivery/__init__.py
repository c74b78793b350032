"""The reader's side: from the trees of all authors to a delivered folder."""
