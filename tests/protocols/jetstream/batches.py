"""The stream `S` for tests of batches and schedules, and the headers of their messages."""

import base64

from tests.protocols.jetstream.clients import JsClient

EVERY = {"Nats-Schedule": "@every 10s", "Nats-Schedule-Target": "s.out"}


def create(js: JsClient, **config: object) -> None:
    assert "error" not in js.api("STREAM.CREATE.S", {"name": "S", "subjects": ["s.>"], **config})


def stored(js: JsClient) -> list[tuple[str, bytes]]:
    last = js.api("STREAM.INFO.S")["state"]["last_seq"]
    found = [js.api("STREAM.MSG.GET.S", {"seq": seq}).get("message") for seq in range(1, last + 1)]
    return [(each["subject"], base64.b64decode(each.get("data", ""))) for each in found if each]


def part(number: int, commit: str = "", batch: str = "b") -> dict[str, object]:
    """The headers of one message of an atomic batch."""
    return {"Nats-Batch-Id": batch, "Nats-Batch-Sequence": number} | (
        {"Nats-Batch-Commit": commit} if commit else {}
    )
