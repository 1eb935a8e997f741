"""An object for tests that speak the protocol."""

import base64
import hashlib
import json
import secrets
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

import pytest

from mq9.testing.broker import InProcessClient, header_block
from tests.mailbox.unreliable import Cluster, OneBroker, UnreliableSystem


@dataclass
class File:
    """An object, as a client knows it."""

    mailbox: str = "box"
    parts: tuple[bytes, ...] = (b"first ", b"second ", b"third")
    id: str = field(default_factory=lambda: secrets.token_hex(16))

    @property
    def header(self) -> str:
        return f"{self.id} {len(self.parts)}"

    def reference(self, **other: object) -> dict[str, Any]:
        content = b"".join(self.parts)
        fields = {
            "id": self.id,
            "mailbox": self.mailbox,
            "size": len(content),
            "parts": len(self.parts),
        }
        return {"$object": {**fields, "sha256": hashlib.sha256(content).hexdigest(), **other}}

    def put_part(self, client: InProcessClient, part: int, data: bytes) -> dict[str, Any]:
        return client.command(
            f"OBJECT.PUT.{self.mailbox}", data, header_block(object=self.id, part=part)
        )

    def put(self, client: InProcessClient) -> File:
        for part in reversed(range(len(self.parts))):
            assert self.put_part(client, part, self.parts[part]) == {"error": ""}
        return self

    def send(self, client: InProcessClient, **headers: str | float) -> dict[str, Any]:
        return client.send(
            self.mailbox, json.dumps(self.reference()).encode(), object=self.header, **headers
        )

    def item(self, to: str = "", **headers: str) -> dict[str, Any]:
        """An element of `sends`."""
        names = {
            f"mq9-{name.replace('_', '-')}": value
            for name, value in {"object": self.header, **headers}.items()
        }
        return {"to": to or self.mailbox, "payload": json.dumps(self.reference()), "headers": names}

    def complete(
        self, client: InProcessClient, message: dict[str, Any], **headers: str
    ) -> dict[str, Any]:
        body = {
            "fence": message["fence"],
            "state": "completed",
            "result": self.reference(type="bytes"),
        }
        return client.command(
            f"TASK.UPDATE.{self.mailbox}.{message['task']}",
            body,
            header_block(object=self.header, **headers),
        )

    def exists(self, client: InProcessClient) -> bool:
        replies = [
            client.command(f"OBJECT.GET.{self.mailbox}", {"id": self.id, "part": part})
            for part in range(len(self.parts))
        ]
        if all(reply.get("code") == "OBJECT_NOT_FOUND" for reply in replies):
            return False
        assert tuple(base64.b64decode(reply["data"]) for reply in replies) == self.parts
        return True


def create_mailboxes(world: UnreliableSystem) -> None:
    client = world.client()
    client.command(
        "MAILBOX.CREATE",
        {"name": "box", "max_deliver": 1, "dead_letter": "letters", "task_keep": 5},
    )
    for name in ("talk", "other"):
        client.command("MAILBOX.CREATE", {"name": name})


@pytest.fixture(params=[OneBroker, Cluster])
def world(request: pytest.FixtureRequest) -> Iterator[UnreliableSystem]:
    """One broker or a cluster, with the mailboxes `box`, `letters`, `talk` and `other`."""
    world: UnreliableSystem = request.param()
    create_mailboxes(world)
    if isinstance(world, Cluster):
        assert len({world.cluster.slot(name) for name in ("box", "letters", "talk", "other")}) > 2
    yield world
    world.close()


def ack(
    client: InProcessClient,
    message: dict[str, Any],
    box: str = "box",
    header: bytes = b"",
    **fields: Any,
) -> dict[str, Any]:
    body = {"group_name": "g", "msg_id": message["msg_id"], "fence": message["fence"], **fields}
    return client.command(f"MSG.ACK.{box}", body, header)
