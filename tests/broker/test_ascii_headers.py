"""Which headers a NATS connection encodes as ASCII, on one broker and through another one."""

import json
from collections.abc import Iterator
from contextlib import closing

import pytest

from broker_node.clients.ascii_headers import Encoded, ascii_header
from mq9.common.config.limits import CONTEXT_BYTES_MAX, HEADERS_BYTES_MAX
from mq9.protocol.headers import header_dict
from mq9.testing.broker import InProcessBroker
from tests.cluster.in_process_cluster import SLOTS, InProcessCluster
from tests.support.header_texts import TEXT, WORD, decoded
from tests.support.nats_in_process import Listener, NatsClient
from tests.support.raw import header_block

PATHS = ("stream", "window", "push")
REASON = "Größe fehlt"
ENCODED = "=?UTF-8?B?R3LDtsOfZSBmZWhsdA==?="


class ClusterWithInterest(InProcessCluster):
    has_interest = True


@pytest.fixture(params=["server", "cluster"])
def listener(request: pytest.FixtureRequest) -> Iterator[Listener]:
    is_cluster = request.param == "cluster"
    brokers = (
        ClusterWithInterest("ab", shards={range(SLOTS): "a"})
        if is_cluster
        else InProcessBroker(embedding="none")
    )
    host = brokers["b"] if isinstance(brokers, InProcessCluster) else brokers
    with closing(brokers), closing(Listener(host)) as listener:
        for name in ("box", "talk"):
            listener.connect().request("$mq9.AI.MAILBOX.CREATE", {"name": name})
        yield listener


def send(listener: Listener, text: str, headers: dict[str, str]) -> None:
    reply = listener.connect().request("$mq9.AI.MSG.SEND.box", text.encode(), header_block(headers))
    assert not reply["error"]


def last_header(client: NatsClient, path: str) -> bytes:
    if path == "push":
        client.subscribe("$mq9.AI.MAILBOX.MSG.box.*")
    else:
        config = {"stream": True} if path == "stream" else {"window": 100, "fence": True}
        body = {"group_name": f"g{id(client)}", "deliver": "earliest", "config": config}
        client.publish("$mq9.AI.MSG.FETCH.box", body, client.inbox)
    return [each.header for each in client.take() if each.payload][-1]


def own_client(listener: Listener) -> NatsClient:
    client = listener.connect(lang="java")
    client.subscribe("_INBOX.k3-p-move.*")
    return client


def send_full_context(listener: Listener) -> None:
    for number in range(8):
        send(listener, f"next {chr(ord('Ж') + number) * 450}", {"mq9-session": "talk"})
    send(listener, "next", {"mq9-session": "talk", "mq9-context": str(CONTEXT_BYTES_MAX)})


@pytest.mark.parametrize("path", PATHS)
def test_context_is_ascii_and_keeps_its_text(listener: Listener, path: str) -> None:
    send_full_context(listener)
    block = last_header(listener.connect(lang="java"), path)
    assert block.isascii()
    stored = header_dict(last_header(own_client(listener), path))["mq9-context"]
    assert json.loads(header_dict(block)["mq9-context"]) == json.loads(stored)
    assert CONTEXT_BYTES_MAX * 3 / 4 < len(stored.encode()) <= CONTEXT_BYTES_MAX
    assert "\\u" not in stored


def test_client_can_pass_an_escaped_context_on(listener: Listener) -> None:
    send_full_context(listener)
    block = last_header(listener.connect(lang="java"), "stream")
    assert len(block) > HEADERS_BYTES_MAX
    send(listener, "passed on", header_dict(block))


@pytest.mark.parametrize("path", PATHS)
def test_each_client_gets_the_encoding_that_it_reads(listener: Listener, path: str) -> None:
    sent = {"mq9-key": WORD, "mq9-tags": f"a,{WORD}", "note": TEXT}
    send(listener, "x", sent)
    assert header_dict(last_header(own_client(listener), path)).items() >= sent.items()
    for language, unchanged in (("java", set()), ("go", set(sent))):
        read = header_dict(last_header(listener.connect(lang=language), path))
        assert {name for name, value in read.items() if not value.isascii()} == unchanged
        assert {name: decoded(read[name]) for name in sent} == sent


@pytest.mark.parametrize("times", [1, 20])
def test_core_message_changes_only_for_java(listener: Listener, times: int) -> None:
    java, go = listener.connect(lang="java"), listener.connect(lang="go")
    java.subscribe("news")
    go.subscribe("news")
    block = header_block({"note": TEXT, WORD: "x"})
    listener.connect().publish("news", b"\xff", header=block, times=times)
    assert [each.header for each in go.take()] == [block] * times
    assert [each.header.isascii() for each in java.take()] == [True] * times


@pytest.mark.parametrize("times", [1, 20])
def test_messages_of_a_stream_are_encoded(listener: Listener, times: int) -> None:
    client = listener.connect(lang="java")
    stream = {"name": WORD, "subjects": ["s.*"], "allow_direct": True}
    assert "error" not in client.request(f"$JS.API.STREAM.CREATE.{WORD}", stream)
    from_mqtt = header_block({"mqtt-qos": "1", "note": TEXT})
    client.publish(f"s.{WORD}", b"x", header=from_mqtt, times=times)
    consumer = {"stream_name": WORD, "config": {"durable_name": "c", "ack_policy": "explicit"}}
    assert "error" not in client.request(f"$JS.API.CONSUMER.CREATE.{WORD}.c", consumer)
    client.subscribe("_INBOX.js.*")
    client.publish(f"$JS.API.DIRECT.GET.{WORD}.s.{WORD}", b"", "_INBOX.js.1", times=times)
    client.publish(f"$JS.API.CONSUMER.MSG.NEXT.{WORD}.c", {"batch": times}, "_INBOX.js.2")
    blocks = [each.header for each in client.take()]
    assert b"".join(blocks).isascii()
    assert [decoded(header_dict(each)["note"]) for each in blocks] == [TEXT] * 2 * times


@pytest.mark.parametrize(
    ("language", "version", "value"),
    [
        ("go", "1.47.0", REASON),
        ("python3", "2.15.0", REASON),
        ("python3", "2.14.0", ENCODED),
        (".NET", "2.6.0", ENCODED),
        ("java", "2.26.4", ENCODED),
        ("", "", ENCODED),
    ],
)
def test_stock_client_reads_a_converted_header(language: str, version: str, value: str) -> None:
    host = InProcessBroker(embedding="none")
    with closing(host), closing(Listener(host)) as listener:
        reader = listener.connect(lang=language, version=version)
        reader.subscribe("news")
        from_mqtt = header_block({"mqtt-qos": "1", "note": REASON, "ö": "x"})
        listener.connect().publish("news", b"x", header=from_mqtt)
        [message] = reader.take()
    assert header_dict(message.header) == {"mqtt-qos": "1", "note": value, "%C3%B6": "x"}


def test_converted_message_keeps_its_subject() -> None:
    block = header_block({"mqtt-qos": "1", "note": TEXT, "Nats-Subject": WORD})
    read = header_dict(ascii_header(block, Encoded.OF_BROKER))
    assert read["Nats-Subject"] == WORD
    assert read["note"].isascii()


def test_status_keeps_its_code() -> None:
    block = ascii_header(f"NATS/1.0 409 7 {TEXT}\r\n\r\n".encode(), Encoded.OF_BROKER)
    assert decoded(block.decode("ascii").strip()) == f"NATS/1.0 409 7 {TEXT}"


def test_invalid_utf8_becomes_ascii_too() -> None:
    assert ascii_header(
        b"NATS/1.0\r\nmqtt-user: \xff\r\n\xff\r\na: \xff\r\n\r\n", Encoded.ALL
    ).isascii()
