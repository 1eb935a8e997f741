"""MAILBOX.DELETE.{address}.{msg_id}: the DELETE of the v1 dialect."""

from broker_node.commands.handlers.msg_delete import delete
from broker_node.commands.request import Request
from mq9.errors import Mq9Error, NotFound


def handle(request: Request) -> None:
    """Reply: `{"deleted": true}`, or false when the message does not exist."""
    reply = b'{"deleted":true}'

    def on_deleted(failure: Mq9Error | None) -> None:
        if isinstance(failure, NotFound):
            request.is_read = True
            request.respond(b'{"deleted":false}')
        else:
            request.finish(failure, reply)

    delete(request, reply, on_deleted)
