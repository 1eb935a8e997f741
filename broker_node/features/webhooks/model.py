"""The stored form of a webhook, and the events that it sends."""

from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from broker_node.core import Author
from broker_node.features.webhooks.calls import WebhookCall
from broker_node.features.webhooks.signature import signed_headers

if TYPE_CHECKING:
    from mq9.common.net.http_post import Outcome

WORK_WAITING: Final = "mailbox.work_waiting"
QUESTION_ASKED: Final = "task.question_asked"
EVENT_TYPES: Final = (WORK_WAITING, QUESTION_ASKED)
DEFAULT_EVENTS: Final = (WORK_WAITING,)


class Event(NamedTuple):
    """What a call says. Its repetitions have the same id."""

    id: str
    body: bytes

    @classmethod
    def of(cls, event_type: str, name: str, now_ms: int, data: Mapping[str, object]) -> Event:
        """Return an event in the form of Standard Webhooks. `name` makes its id."""
        now = datetime.fromtimestamp(now_ms / 1000, UTC)
        timestamp = now.isoformat(timespec="milliseconds").replace("+00:00", "Z")
        body = {"type": event_type, "timestamp": timestamp, "data": data}
        return cls(f"msg_{name}", msgspec.json.encode(body))


class Webhook(msgspec.Struct, array_like=True):
    """A WEBHOOK row. Stored as a msgpack array: append fields with defaults."""

    url: str
    key: bytes  # of the signature
    account: str  # the user or network that has set the webhook
    author: Author | None  # the same client, whose grant each call needs; None: no access control
    is_by_owner: bool  # it had the owner token
    calls: int = 0
    failures: int = 0
    last_ms: int = 0  # when the last call ended
    problem: str = ""  # why it failed
    is_gone: bool = False  # the receiver wants no more calls
    events: tuple[str, ...] = DEFAULT_EVENTS
    console_url: str = ""  # the beginning of the links to questions
    questions_since_ms: int = 0  # earlier questions are not announced

    def has_same_receiver(self, other: Webhook) -> bool:
        return self.url == other.url and self.key == other.key

    def call(self, event: Event, now_ms: int, done: Callable[[Outcome], None]) -> WebhookCall:
        """Return the signed request for an event."""
        headers = signed_headers(self.key, event.id, now_ms // 1000, event.body)
        return WebhookCall(self.url, headers, event.body, done)
