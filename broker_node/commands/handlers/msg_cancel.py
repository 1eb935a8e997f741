"""MSG.CANCEL.{address}.{delay_id}: remove a delayed message before it is due."""

from broker_node.commands.delays import delay_id_in
from broker_node.commands.request import Request


def handle(request: Request) -> None:
    """The body is ignored. Reply: `{error:""}`, once the removal is durable."""
    partition, mailbox = request.partition, request.mailbox()
    delay_id = delay_id_in(request)
    task = partition.delay_queue.find(mailbox, delay_id).task
    if task:
        partition.tasks.cancel_delayed(mailbox, task, request.finish)
    else:
        partition.delay_queue.cancel(mailbox, delay_id, request.finish)
    request.record()
