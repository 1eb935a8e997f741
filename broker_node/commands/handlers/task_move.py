"""TASK.MOVE.{address}.{task}: change the time at which a delayed task is due."""

from functools import partial

from broker_node.commands.delays import parse_move
from broker_node.commands.request import Request
from broker_node.commands.task_names import task_in


def handle(request: Request) -> None:
    """Reply: `{error, due_ms}`, once the change is durable."""
    task, mailbox = task_in(request), request.mailbox()
    due_ms, reply = parse_move(request)
    request.partition.tasks.postpone(mailbox, task, due_ms, partial(request.finish, reply=reply))
    request.record(reply)
