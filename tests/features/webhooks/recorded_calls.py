"""Brokers with a simulated clock, whose webhooks send nothing: the test sees the calls, and decides their outcomes."""

import json
from collections.abc import Iterable
from functools import partial
from typing import Any, NamedTuple

from broker_node.features.webhooks.calls import WebhookCall, WebhookCalls
from mq9.common.net.http_post import Outcome
from mq9.testing.broker import InProcessBroker, InProcessClient

NETWORKS = "127.0.0.1"
FAILED = Outcome("status 500", 500)


class Seen(NamedTuple):
    time_s: float
    call: WebhookCall

    @property
    def data(self) -> Any:
        return json.loads(self.call.body)["data"]

    @property
    def call_id(self) -> str:
        return self.call.headers["webhook-id"]


class RecordingSender:
    """A `Sender`. Each call ends at once with `outcome`; with None, it does not end."""

    def __init__(self, brokers: Iterable[InProcessBroker]) -> None:
        self.outcome: Outcome | None = Outcome("", 204)
        self.seen: list[Seen] = []
        for broker in brokers:
            self.attach(broker)

    def attach(self, broker: InProcessBroker) -> None:
        self._broker = broker
        broker.broker.parts[WebhookCalls].sender = self

    def send(self, call: WebhookCall) -> None:
        self.seen.append(Seen(self._broker.clock.monotonic_s(), call))
        if self.outcome is not None:
            self._broker.loop.call_soon(partial(call.done, self.outcome))

    def close(self) -> None:
        pass

    def take(self) -> list[Seen]:
        """The calls since the last `take`."""
        seen, self.seen = self.seen, []
        return seen


def fetch(
    client: InProcessClient, address: str = "box", group: str = "g", **config: Any
) -> list[dict[str, Any]]:
    body = {
        "group_name": group,
        "deliver": "earliest",
        "config": {"num_msgs": 1, "max_wait_ms": 0, "hold": True, **config},
    }
    return list(client.command(f"MSG.FETCH.{address}", body).get("messages", ()))


def ack(
    client: InProcessClient, msg_id: int, address: str = "box", group: str = "g", **fields: Any
) -> dict[str, Any]:
    return client.command(
        f"MSG.ACK.{address}", {"group_name": group, "msg_ids": [msg_id], "mode": "single", **fields}
    )
