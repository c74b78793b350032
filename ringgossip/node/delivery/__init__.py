"""`deliver:` puts the versions that count into the folders where programs look for them."""
