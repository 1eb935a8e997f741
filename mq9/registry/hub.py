"""`python -m mq9.registry.hub` downloads the English embedding model, and prints its path."""

import sys

from broker_node.registry.hub import download

if __name__ == "__main__":
    sys.stdout.write(f"{download()}\n")
