"""Who uploads, fetches and prunes, and when: state machines without I/O, which the simulator runs too."""
