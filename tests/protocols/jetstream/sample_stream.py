"""Creates a small stream with a consumer on a real server, for tests that display it."""

from typing import Any

from tests.support.raw import RawClient


def api(client: RawClient, call: str, body: Any = None) -> dict[str, Any]:
    reply = client.call(f"$JS.API.{call}".encode(), body)
    assert "error" not in reply, reply
    return reply


def fill(client: RawClient, name: str, **config: Any) -> None:
    """A stream with three messages, and the consumer `workers`, which has got none."""
    api(client, f"STREAM.CREATE.{name}", {"name": name, "subjects": [f"{name}.>"], **config})
    for number in range(3):
        assert client.call(f"{name}.{number}".encode(), b"text")["seq"] == number + 1
    consumer = {
        "durable_name": "workers",
        "ack_policy": "explicit",
        "deliver_subject": "_INBOX.secret",
    }
    api(client, f"CONSUMER.CREATE.{name}.workers", {"stream_name": name, "config": consumer})
