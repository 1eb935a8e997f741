"""MSG.MOVE.{address}.{delay_id}: change the time at which a delayed message is due."""

from functools import partial

from broker_node.commands.delays import delay_id_in, parse_move
from broker_node.commands.request import Request


def handle(request: Request) -> None:
    """Reply: `{error, due_ms}`, once the change is durable."""
    partition, mailbox = request.partition, request.mailbox()
    due_ms, reply = parse_move(request)
    done = partial(request.finish, reply=reply)
    delay_id = delay_id_in(request)
    delay = partition.delay_queue.find(mailbox, delay_id)
    if delay.task and delay.due_ms:
        partition.tasks.postpone(mailbox, delay.task, due_ms, done)
    else:
        partition.delay_queue.move(mailbox, delay_id, due_ms, done)
    request.record(reply)
