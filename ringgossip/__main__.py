"""Run the command `ringgossip` as `python -m ringgossip`."""

import sys

from ringgossip.cli import main

sys.exit(main())
