"""Compares Kafka with mq9. It needs Java 25 and Maven, which downloads Kafka.

python -m tests.protocols.kafka.differential --runs 1000 [--seed 1]
python -m tests.protocols.kafka.differential --runs 50 --record       writes the recordings, which the test uses
"""

import argparse
import sys
import tempfile
from contextlib import ExitStack
from itertools import zip_longest
from pathlib import Path

from tests.protocols.amqp.differential.recordings import digest_of
from tests.protocols.kafka.differential import real_kafka
from tests.protocols.kafka.differential.administration import administer
from tests.protocols.kafka.differential.recordings import (
    RECORDED,
    RECORDED_ADMINISTRATION,
    TOPIC,
    own_broker,
)
from tests.protocols.kafka.differential.sequence import BYTES_MAX, Sequence
from tests.protocols.kafka.raw import RawKafka
from tests.protocols.kafka.records import records, write


def compare(name: str, expected: list[str], found: list[str]) -> str | None:
    """The digest of the result; None if the brokers differ."""
    for number, (first, second) in enumerate(zip_longest(expected, found)):
        if first != second:
            sys.stdout.write(f"{name}, line {number}\n  Kafka {first}\n  mq9   {second}\n")
            return None
    return digest_of(expected)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=int, default=50)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--record", action="store_true")
    options = parser.parse_args()
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        address = stack.enter_context(real_kafka.started(directory, BYTES_MAX))
        # librdkafka waits until Kafka has started, has created the topic, and has ids for producers.
        assert write(
            address, TOPIC, records(b"first"), {"enable.idempotence": True, "log_level": 0}
        ) == [0]
        real, own = (
            stack.enter_context(RawKafka(address)),
            stack.enter_context(own_broker(directory)),
        )
        digests = [
            compare(f"seed {seed}", *(Sequence(each, TOPIC, seed).run() for each in (real, own)))
            for seed in range(options.seed, options.seed + options.runs)
        ]
        admin = compare("administration", administer(real, TOPIC), administer(own, TOPIC))
    sys.stdout.write(f"the administration {'is equal' if admin else 'differs'}\n")
    sys.stdout.write(f"{digests.count(None)} of {len(digests)} sequences differ\n")
    if options.record and None not in digests and admin:
        RECORDED_ADMINISTRATION.write_text(f"{admin}\n")
        RECORDED.write_text("".join(f"{digest}\n" for digest in digests))
    return int(None in digests or not admin)


if __name__ == "__main__":
    sys.exit(main())
