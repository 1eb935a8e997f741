"""The latency from the planned time of a send until a consumer has the message, beside JetStream.

    python -m bench.latency [ROW ...] [--seconds 6] [--places server cluster]

    idle       no latency, but the CPU share of a cluster without clients
    task       the round trip of one task at a time
    quiet      messages without a neighbour
    bulk       each second, a neighbour sends a photo, and reads 1,000 messages and a page
    policy     the same, and mq9 searches the photo for cards, IBANs and secrets
    registry   each second, a neighbour searches the registry of mq9 twice

The data of the servers is in TMPDIR. bench/README.md has the method.
"""

import argparse
import signal

from bench.cluster import end
from bench.hardware import print_hardware
from bench.latency.rows import PLACES, ROWS, measure_system
from bench.latency.servers import SYSTEMS


def _parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("rows", nargs="*", metavar="ROW", default=list(ROWS), help="default: all")
    parser.add_argument("--seconds", type=float, default=6.0, help="of each row")
    parser.add_argument("--rate", type=int, default=300, help="messages per second")
    parser.add_argument("--tasks", type=int, default=200, help="in the row `task`")
    parser.add_argument("--cards", type=int, default=1000, help="in the row `registry`")
    parser.add_argument("--places", nargs="+", choices=PLACES, default=list(PLACES))
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=list(SYSTEMS))
    options = parser.parse_args()
    if unknown := [name for name in options.rows if name not in ROWS]:
        parser.error(f"unknown row {unknown[0]}; choose from {', '.join(ROWS)}")
    if min(options.seconds, options.rate, options.tasks) <= 0:
        parser.error("--seconds, --rate and --tasks must be above 0")
    return options


def main() -> None:
    options = _parse_options()
    signal.signal(signal.SIGTERM, end)
    print_hardware()
    print("| p50 / p99 / max, ms |", *(f"{SYSTEMS[system]} |" for system in options.systems))
    print("| --- " * (1 + len(options.systems)) + "|", flush=True)
    for place in options.places:
        rows = [row for row in ROWS if row in options.rows and (place, row) != ("server", "idle")]
        if not rows:
            continue
        columns = [measure_system(system, place, rows, options) for system in options.systems]
        for row in rows:
            cells = (f"{column[row]} |" if row in column else "|" for column in columns)
            print(f"| {place}: {ROWS[row]} |", *cells, flush=True)


if __name__ == "__main__":
    main()
