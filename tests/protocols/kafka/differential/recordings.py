"""The file with the recorded results of Kafka, and an mq9 server to compare with them."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.protocols.kafka.differential.sequence import BYTES_MAX
from tests.protocols.kafka.raw import RawKafka
from tests.support.server import ServerProcess

RECORDED = Path(__file__).with_name("recorded.txt")  # line n has the digest for the seed n
RECORDED_ADMINISTRATION = RECORDED.with_name("recorded_administration.txt")
TOPIC = "compared"


@contextmanager
def own_broker(directory: Path) -> Iterator[RawKafka]:
    """A client of a new mq9 server that has the topic."""
    server = ServerProcess(directory, kafka_port=0, embedding="none", max_payload=BYTES_MAX).start()
    try:
        assert not server.raw().call(b"$mq9.AI.MAILBOX.CREATE", {"name": TOPIC})["error"]
        with RawKafka(server.kafka_address) as client:
            yield client
    finally:
        server.close_clients()
        server.stop()
