"""Compares RabbitMQ (Debian: rabbitmq-server) with a broker in this process.

python -m tests.protocols.amqp.differential --runs 5000 [--seed 1]
python -m tests.protocols.amqp.differential --runs 200 --record       writes recorded.txt, which the tests use
"""

import argparse
import sys
import tempfile
from contextlib import ExitStack, closing
from pathlib import Path

from tests.protocols.amqp.differential.peers import InProcess, RabbitMq
from tests.protocols.amqp.differential.recordings import RECORDED, digest_of
from tests.protocols.amqp.differential.sequence import Sequence
from tests.protocols.amqp.simulated import Port
from tests.support import rabbitmq
from tests.support.later import open_scene

RUNS_PER_BROKER = 100


def compare(port: int, seeds: range, *, is_verbose: bool) -> dict[int, str | None]:
    """By seed, the digest of the result; None if the brokers differ."""
    digests: dict[int, str | None] = {}
    with open_scene("server") as scene:
        own = Port(scene)
        for seed in seeds:
            with closing(RabbitMq(port)) as first, closing(InProcess(own)) as second:
                expected, found = Sequence(first, seed).run(), Sequence(second, seed).run()
            digests[seed] = digest_of(expected) if expected == found else None
            if expected != found:
                step = next(
                    index
                    for index, pair in enumerate(zip(expected, found, strict=False))
                    if pair[0] != pair[1]
                )
                lines = [
                    *(expected[:step] if is_verbose else ()),
                    f"RabbitMQ {expected[step]}",
                    f"mq9      {found[step]}",
                ]
                sys.stdout.write("\n  ".join([f"seed {seed}, step {step}", *lines]) + "\n")
    return digests


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=int, default=200)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--record", action="store_true")
    parser.add_argument("--port", type=int, help="of a RabbitMQ that runs on this machine")
    options = parser.parse_args()
    seeds, digests = range(options.seed, options.seed + options.runs), {}
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        port = options.port or stack.enter_context(rabbitmq.started(directory))[0].amqp_port
        for start in range(0, len(seeds), RUNS_PER_BROKER):
            digests |= compare(
                port, seeds[start : start + RUNS_PER_BROKER], is_verbose=len(seeds) == 1
            )
    differing = [seed for seed, digest in digests.items() if digest is None]
    sys.stdout.write(f"{len(differing)} of {len(seeds)} sequences differ\n")
    if options.record and not differing:
        RECORDED.write_text("".join(f"{digest}\n" for digest in digests.values()))
    return int(bool(differing))


if __name__ == "__main__":
    sys.exit(main())
