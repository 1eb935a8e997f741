"""Wraps `admit` for requests whose messages the content policy can send to a quarantine.

The quarantine is a mailbox, which is created with its first message. A repeated request is exempt
from the policy, because it stores nothing, and must get the reply of its first run.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, Protocol

from broker_node.access.control import Need
from broker_node.access.rules.principal import OPERATOR_NAME
from broker_node.commands.request import Request
from broker_node.mailbox.model import Definition, Mailbox
from broker_node.mailbox.state.task_record import Task
from broker_node.mailbox.tasks.reviews import HELD_REASON
from broker_node.mailbox.writing.admission import NewMessage, Offer, admit, admit_all
from broker_node.mailbox.writing.screening import lines_for
from broker_node.partitions.partition import Partition
from mq9.errors import Mq9Error, error
from mq9.protocol.replies import success

_QUARANTINED: Final = success(msg_id=-1, quarantined=True)
_QUARANTINED_V1: Final = b'{"msg_id":-1,"quarantined":true}'


class Sender(Protocol):
    """A request, or something else that offers messages."""

    partition: Partition

    def request_id(self) -> bytes:
        """Return the idempotency id; empty if there is none."""

    def fail(self, failure: Mq9Error) -> None:
        """Reject the messages, because the quarantine could not be created."""


def admit_or_hold(request: Request, offer: Offer) -> NewMessage | None:
    """Admit a prepared SEND, and return its message.

    Returns None if the message goes to the quarantine. This function then also replies.
    """
    partition, mailbox, options = request.partition, offer.source, offer.options
    writer, mailboxes = partition.writer, partition.mailboxes
    if mailboxes.access.checks is None or offer.is_exempt:
        return admit(mailboxes, offer)
    if not lines_for(request, offer.address, options.session) or (
        options.idempotency_id and writer.ids.find(mailbox, options.idempotency_id) is not None
    ):
        offer.is_exempt = True
        return admit(mailboxes, offer)

    # The mailbox never sees the id of a quarantined message, so it is stored as that of a request.
    request_id = request.request_id()
    done = partial(request.finish, reply=_QUARANTINED_V1 if request.is_v1 else _QUARANTINED)
    if request_id and writer.reply_if_duplicate(
        mailbox, request_id, lambda failure, *_: done(failure)
    ):
        return None
    message = admit(mailboxes, offer)
    if not message.is_held:
        return message
    commit = partial(
        partition.sends.commit_with,
        mailbox,
        (message.transfer(),),
        request_id,
        mailbox.backend.commit.then,
        done,
    )
    create_quarantines(request, mailbox, [message], commit)
    return None


def admit_then(
    request: Sender, offers: Sequence[Offer], then: Callable[[list[NewMessage]], None]
) -> None:
    """Call `then` with the result of `admit_all`, at once or when the quarantine exists."""
    mailboxes, mailbox = request.partition.mailboxes, offers[0].source
    if mailboxes.access.checks is None:
        then(admit_all(mailboxes, offers))
        return
    request_id = request.request_id()
    if request_id and mailboxes.ids.find(mailbox, request_id) is not None:
        for offer in offers:
            offer.is_exempt = True
    messages = admit_all(mailboxes, offers)
    create_quarantines(request, mailbox, messages, partial(then, messages))


def check_reviewer(request: Request, task: Task) -> None:
    """Raise FORBIDDEN unless the user may release this held task."""
    author, record = request.author, task.record
    if author is not None and author.name == OPERATOR_NAME:
        return
    lines = lines_for(request, request.mailbox().address, record.opening.session)
    is_bound = any(line.can_hold_tasks for line in lines)
    if is_bound or request.refusal([Need("receive", record.quarantine)]):
        reason = (
            f"{HELD_REASON}; only the operator and the users in unless= who may receive "
            "from the quarantine can release it"
        )
        raise error("FORBIDDEN", reason=reason)


def create_quarantines(
    request: Sender, mailbox: Mailbox, messages: Sequence[NewMessage], then: Callable[[], None]
) -> None:
    """Create the quarantines that the messages need, and call `then`.

    Like the mailbox for dead letters, a quarantine is provisional: a CREATE can define it later.
    """
    addresses = dict.fromkeys(each.address for each in messages if each.is_held)
    addresses |= dict.fromkeys(each.letter.address for each in messages if each.letter)
    if not addresses:
        then()
        return
    definition = Definition(
        0, request.partition.clock.wall_ms(), desc="quarantine", is_provisional=True
    )

    def on_created(failure: Mq9Error | None) -> None:
        if failure is None:
            then()
        else:
            request.fail(failure)

    request.partition.transfers.check(
        mailbox, addresses, on_created, missing=definition, account=messages[0].account
    )
