"""Kafka clients that are not Python libraries: kcat, the Java client and kafka-go."""

import shutil

import pytest

import mq9
from tests.conftest import MakeServer
from tests.interop.programs import prepare
from tests.protocols.kafka.programs import JAVA, run
from tests.support.server import ServerProcess

pytestmark = pytest.mark.interop


@pytest.mark.slow
def test_kcat_lists_and_reads(shared_kafka: ServerProcess) -> None:
    if shutil.which("kcat") is None:
        pytest.skip("kcat is not installed (Debian: kcat)")
    with mq9.connect_sync(shared_kafka.url) as client:
        client.mailbox_create("for.kcat", public=True)
        client.send("for.kcat", "one", key="k")
        client.send("for.kcat", "two")
    kcat = ("kcat", "-b", shared_kafka.kafka_address)
    assert '  topic "for.kcat" with 1 partitions:' in run(*kcat, "-L")
    read = run(*kcat, "-C", "-q", "-e", "-t", "for.kcat", "-o", "beginning", "-f", "%o %k %s\\n")
    assert read == ["1 k one", "2  two"]
    assert run(*kcat, "-C", "-q", "-e", "-t", "for.kcat", "-o", "-1") == ["two"]


@pytest.mark.heavy
@pytest.mark.timeout(1200)
def test_java_client_reads_a_mailbox(start_server: MakeServer) -> None:
    command = prepare(JAVA)
    server = start_server(kafka_port=0)
    with mq9.connect_sync(server.url) as client:
        client.mailbox_create("for.java")
        for text in ("one", "two", "three"):
            client.send("for.java", text)
        client.delete("for.java", 3)
    shared = ["partitions 1", "read 1 null one", "read 2 null two", "time 1", "later null"]
    assert run(*command, server.kafka_address, "for.java", "g", "1") == [
        *shared,
        "group 1 null one",
    ]
    server.restart()
    assert run(*command, server.kafka_address, "for.java", "g", "1") == [
        *shared,
        "group 2 null two",
    ]
