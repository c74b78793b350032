"""Scan a shared folder, and hand its finished files to the publisher."""
