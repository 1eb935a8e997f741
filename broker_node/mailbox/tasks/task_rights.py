"""The rights that the caller of a task needs when the broker later acts for it.

The broker copies events to the session of the task, and can give the task to another agent. It
checks the caller's grants each time.
"""

from typing import Final

from broker_node.access.control import AccessControl, Need
from broker_node.access.rules.principal import Author
from broker_node.access.stops import Activity, StoppedActivities
from broker_node.mailbox.model import Mailbox, TaskOpening

COPIES: Final = Activity("session of a task")
MOVES: Final = Activity("next agent of a task")


def is_by_grant(access: AccessControl, author: Author | None, mailbox: Mailbox) -> bool:
    """Whether the sender of a new task has a grant for the mailbox.

    A client that has passed the gate without one has used the owner token. The sender can be a
    running request, or something that acts later, so the groups of either count.
    """
    if author is None:
        return False
    if not mailbox.definition.owner_hash:
        return True
    needs = [Need("send", mailbox.address)]
    return not (access.refusal_of_requester(author, needs) and access.refusal(author, needs))


def may_pass_on(
    stops: StoppedActivities, activity: Activity, mailbox: Mailbox, opening: TaskOpening, to: bytes
) -> bool:
    """Whether the caller may still read the task, as with TASK.GET, and send to the other mailbox.

    All tasks of one user in a mailbox have one stop, because the id of a task is a secret.
    """
    if opening.author is None:
        return True
    needs = Need("send", mailbox.address, is_owner=not opening.is_by_grant), Need("send", to)
    return stops.permits(activity, mailbox.address, opening.author.name, opening.author, needs)


def forget_stops(stops: StoppedActivities, mailbox: Mailbox, author: Author) -> None:
    """Forget the stops of a user whose task is deleted.

    If the user has more tasks, their next event finds the stop again.
    """
    for activity in (COPIES, MOVES):
        stops.forget(activity, mailbox.address, author.name)
