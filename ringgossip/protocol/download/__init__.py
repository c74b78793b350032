"""Downloads: which artifact goes next, and which chunk is requested from which peer."""
