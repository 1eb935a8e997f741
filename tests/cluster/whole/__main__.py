"""`python -m tests.cluster.whole`: see command.py."""

import sys

from tests.cluster.whole.command import main

if __name__ == "__main__":
    sys.exit(main())
