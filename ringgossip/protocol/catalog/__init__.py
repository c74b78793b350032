"""The catalog protocol: admitting, gossiping, comparing and publishing records."""
