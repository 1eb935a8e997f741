"""TASK.RESUME.{address}.{task}: let all worker versions try a paused task again."""

from broker_node.commands.actors import actor_of, check_unchanged, generation_in
from broker_node.commands.request import Request
from broker_node.commands.task_names import task_in
from mq9.protocol.replies import success


def handle(request: Request) -> None:
    """Reply: `{error, resumed}`, once the new state is durable."""
    tasks, mailbox = request.partition.tasks, request.mailbox()
    generation = generation_in(request)
    task = tasks.get(mailbox, task_in(request))
    check_unchanged(task, if_generation=generation)
    with mailbox.backend.commit.atomic():
        reply = success(resumed=tasks.versions.resume(mailbox, task.id, by=actor_of(request)))
        request.record(reply)
        mailbox.after_ack_commit(request.finish, reply)
