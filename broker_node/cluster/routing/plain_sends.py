"""A SEND without options in a run to many mailboxes. In a cluster, each of them has its own slot, and its own result.

`MailboxRouter.send_plain` stores or forwards it. It becomes a `Request` only if something else than its reply must happen.
"""

from __future__ import annotations

import msgspec

from broker_node.access import AccessControl
from broker_node.client import Client
from broker_node.commands.request import Broker, Request, Route
from mq9.access.principal import Author
from mq9.errors import Mq9Error
from mq9.loops import SEND_REPLY
from mq9.nats.frames import Publish


def needs_no_check(access: AccessControl, route: Route) -> bool:
    """Whether the leader of a mailbox may store messages as they are: the content policy has no line for it."""
    return access.checks is None or access.checks.line_for(route.argument) is None


class PlainSend(msgspec.Struct):
    """The client may send this message without another check."""

    broker: Broker
    client: Client
    author: Author | None  # the client, if there is access control
    route: Route
    message: Publish
    slot: int
    started_s: float

    def on_stored(self, failure: Mq9Error | None, msg_ids: list[int], _: list[Publish]) -> None:
        """The message is committed on this broker, or has failed."""
        if failure is None:
            self.respond(SEND_REPLY % msg_ids[0])
        else:
            self.request().fail(failure)

    def respond(self, payload: bytes) -> None:
        """Send the reply, if the client wants one."""
        if self.message.reply:
            self.broker.counters.send_seconds.add(self.broker.clock.monotonic_s() - self.started_s)
            self.client.reply(self.message.reply, b"", payload)

    def request(self) -> Request:
        """The same as a request, which can wait for a leader, follow its slot, or be rejected."""
        message = self.message
        request = Request(self.broker, self.client, self.route, message.reply, message.header, message.payload)
        request.slot, request.author, request.is_admitted = self.slot, self.author, True
        return request
