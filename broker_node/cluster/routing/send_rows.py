"""Rows in which SENDs without options travel to another broker together, and get one reply.

This saves a request object for each message. Only a SEND that meets a problem becomes a request.
"""

from dataclasses import dataclass, field
from operator import attrgetter
from typing import Final

from broker_node.access.rules.principal import Actor, Author
from broker_node.cluster.routing.envelopes import Forward
from broker_node.cluster.view import PeerLink
from broker_node.commands.request import Request, RequestBurst
from mq9.nats.frames import Publish

_subject: Final = attrgetter("subject")
_content: Final = attrgetter("reply", "header", "payload")

# What the leader must know of a client: its dialect, its actor and its author.
Origin = tuple[int, Actor | None, Author | None]


def origin_of(sends: RequestBurst) -> Origin:
    """Return the origin of a burst. Clients with the same origin can share a row."""
    return (
        sends.client.dialect,
        sends.client.actor if sends.broker.audit is not None else None,
        sends.author,
    )


def size_of(burst: list[Publish]) -> int:
    """Return the sum of the `Request.size` that these messages would have as requests."""
    return sum(
        [
            len(each.subject) + len(each.reply) + len(each.header) + len(each.payload)
            for each in burst
        ]
    )


@dataclass(slots=True)
class SendRow:
    """SENDs for one shard. Each has its own request number, counted from `number`."""

    link: PeerLink
    origin: Origin
    slot: int  # of the first message
    size: int = 0
    messages: list[Publish] = field(default_factory=list)
    # The same messages, divided into the bursts in which their clients sent them.
    bursts: list[tuple[RequestBurst, list[Publish]]] = field(default_factory=list)
    number: int = 0  # of the first message, when the row is sent

    def envelope(self, epoch: int, *, is_mixed: bool) -> Forward:
        """Return the row for the link.

        It names no client, because a SEND leaves nothing behind that belongs to a client.
        """
        first, *others = self.messages
        dialect, actor, author = self.origin
        return Forward(
            request=self.number,
            slot=self.slot,
            epoch=epoch,
            client=0,
            dialect=dialect,
            subject=first.subject,
            reply=first.reply,
            header=first.header,
            payload=first.payload,
            client_name="",
            actor=actor,
            following=tuple(map(_content, others)),
            author=author,
            subjects=tuple(map(_subject, others)) if is_mixed else (),
        )

    def request(self, number: int) -> Request:
        """Return the SEND with this number as a request of its own."""
        position = number - self.number
        for sends, burst in self.bursts:
            if position < len(burst):
                request = next(sends.requests([burst[position]]))
                request.is_forwarded = True
                return request
            position -= len(burst)
        raise AssertionError("the row does not have this number")
