"""The process that runs the long searches of one broker. It ends with its standard input.

It reads lists of searches with their contents, and writes the lists of their results.
"""

import pickle
import sys
from contextlib import suppress


def main() -> None:
    """Answer each list of searches."""
    with suppress(EOFError, BrokenPipeError, pickle.UnpicklingError):  # The broker has ended.
        while True:
            searches = pickle.load(sys.stdin.buffer)  # noqa: S301  # Only the broker has the pipe.
            pickle.dump([search(content) for search, content in searches], sys.stdout.buffer)
            sys.stdout.buffer.flush()


if __name__ == "__main__":
    main()
