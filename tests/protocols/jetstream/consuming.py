"""What the tests of consumers share: a stream `S` with the subjects `s.>`, and its consumer `C`."""

from typing import Any, NamedTuple

from tests.protocols.jetstream.clients import JsClient, Message

SECOND = 1_000_000_000


class Numbers(NamedTuple):
    """The numbers in the reply subject of a message."""

    deliveries: int
    seq: int
    consumer_seq: int
    time_ns: int
    pending: int


def numbers(message: Message) -> Numbers:
    return Numbers(*map(int, message.reply.split(".")[4:]))


def seqs(messages: list[Message]) -> list[int]:
    return [numbers(message).seq for message in messages if not message.status]


def statuses(messages: list[Message]) -> list[str]:
    return [message.status for message in messages if message.status]


def make_stream(js: JsClient, subjects: str = "", **config: Any) -> None:
    """Create the stream, with one message for each word in `subjects`."""
    assert "error" not in js.api("STREAM.CREATE.S", {"name": "S", "subjects": ["s.>"], **config})
    publish(js, subjects)


def publish(js: JsClient, subjects: str, payload: bytes = b"x") -> None:
    for subject in subjects.split():
        js.post(f"s.{subject}", payload)
    js.broker.loop.run()


def create(js: JsClient, name: str = "C", action: str = "", **config: Any) -> dict[str, Any]:
    """By default a durable pull consumer with explicit acknowledgements."""
    config = {"durable_name": name, "ack_policy": "explicit", **config}
    return js.api(
        f"CONSUMER.CREATE.S.{name}", {"stream_name": "S", "config": config, "action": action}
    )


def pull(js: JsClient, name: str = "C", **body: Any) -> list[Message]:
    return js.request(f"$JS.API.CONSUMER.MSG.NEXT.S.{name}", body)


def take(js: JsClient, batch: int = 100, name: str = "C") -> list[Message]:
    """The messages that the consumer has now."""
    return [message for message in pull(js, name, batch=batch, expires=-1) if not message.status]


def ack(js: JsClient, message: Message, body: bytes = b"+ACK") -> bool:
    """Whether the broker has confirmed it."""
    [reply] = js.request(message.reply, body)
    return not reply.status


def info(js: JsClient, name: str = "C") -> dict[str, Any]:
    return js.api(f"CONSUMER.INFO.S.{name}")


def stored(js: JsClient) -> int:
    messages: int = js.api("STREAM.INFO.S")["state"]["messages"]
    return messages
