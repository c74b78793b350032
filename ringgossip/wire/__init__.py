"""The wire format: encode messages, and parse and validate untrusted bytes from the network."""
