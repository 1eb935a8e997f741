"""WAIT.END.{address}: end one of this connection's long polls early.

The payload is the reply subject of that request.
"""

from functools import partial

from broker_node.commands.request import Request
from mq9.protocol.replies import OK


def handle(request: Request) -> None:
    """Reply: `{error}`, even if no such request waits, so that it reveals nothing."""
    mailbox = request.partition.mailboxes.active.get(request.argument)
    # The other request may begin its wait only after this commit.
    if mailbox is not None and mailbox.staged.tasks:
        request.partition.run_after_commit(mailbox, partial(_end, request), request.fail)
    else:
        _end(request)


def _end(request: Request) -> None:
    request.partition.tasks.watches.end(request.client.id, request.payload)
    request.partition.fetcher.end_wait(request.client.id, request.payload)
    request.event = None  # The other request has its own event.
    request.respond(OK)
