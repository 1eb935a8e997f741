"""MAILBOX.DELETE.{address}.{msg_id}: the DELETE of the v1 dialect."""

from __future__ import annotations

from broker_node.commands.handlers.msg_delete import delete
from broker_node.commands.request import Request
from mq9.errors import Mq9Error, NotFound


def handle(request: Request) -> None:
    """Reply: `{"deleted": true}`, or false when the message does not exist."""

    def on_deleted(failure: Mq9Error | None) -> None:
        if failure is None or isinstance(failure, NotFound):
            request.respond(b'{"deleted":%b}' % (b"true" if failure is None else b"false"))
        else:
            request.fail(failure)

    delete(request, on_deleted)
