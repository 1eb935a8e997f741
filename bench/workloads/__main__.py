"""The CPU time of what agents do, at a usual size and at ten times that, beside JetStream.

    python -m bench.workloads [ROW ...] [--scales 1 10] [--rounds 1]

Each figure has new servers, whose data is in TMPDIR. bench/README.md has the method.
"""

import argparse
import resource

from bench.hardware import print_hardware
from bench.workloads.rows import ROWS, measure_row


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("rows", nargs="*", metavar="ROW", help=f"some of: {', '.join(ROWS)}")
    parser.add_argument(
        "--scales", type=float, nargs="+", default=[1, 10], help="multiples of the usual size"
    )
    parser.add_argument("--rounds", type=int, default=1, help="print the median of so many")
    options = parser.parse_args()
    if unknown := [name for name in options.rows if name not in ROWS]:
        parser.error(f"unknown row {unknown[0]}; choose from {', '.join(ROWS)}")
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))  # Each worker has a socket.

    print_hardware()
    print("| CPU µs | mq9 | JetStream `always` | baseline on mq9 | ratio to the baseline |")
    print("| --- " * 5 + "|")
    for name in options.rows or ROWS:
        row = ROWS[name]
        for scale in options.scales:
            size = min(max(1, round(scale * row.usual_size)), row.size_max)
            print(measure_row(row, size, options.rounds), flush=True)


if __name__ == "__main__":
    main()
