"""MAILBOX.RESUME.{address}: end the pause of a mailbox's deliveries."""

from broker_node.commands.handlers.mailbox_pause import store_pause
from broker_node.commands.request import Request
from mq9.protocol.replies import success


def handle(request: Request) -> None:
    """The body is ignored. Reply: `{error, mail_address, was_paused}`, once that is durable."""
    mailbox = request.mailbox()
    was_paused = mailbox.definition.current_pause(request.partition.clock) is not None
    if was_paused:
        mailbox.hints.resumed_ms = request.partition.clock.wall_ms()
    reply = success(mail_address=request.address, was_paused=was_paused)
    store_pause(request, mailbox, None, reply)
