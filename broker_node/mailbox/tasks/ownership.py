"""Decides what a consumer group does with the message of a task that it does not own.

Tasks belong to the groups of the mailbox's workers (roles.py). Any other group is a *reader*: it
gets their messages as ordinary ones, and nothing that it does with them changes a task.

A reader that runs a function *stands by*. It may be an auditor, or the next group of the workers,
so it gets a message only once its task has no more need for it. docs/design/tasks.md#owners has the
reasons.
"""

import logging
from enum import Enum, auto
from typing import Final

from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.state.delivery import WORKER_CLAIMS, Claim, Delivery, Lease
from broker_node.mailbox.state.group import NAMED_ROLES, WORKING_ROLES, Group, Role
from broker_node.mailbox.state.task_record import TaskRecord
from broker_node.mailbox.tasks.roles import USUAL_NAMES, Roles, advice_for
from mq9.common.config.features import GROUP_ROLES
from mq9.protocol.message import StoredMessage
from mq9.protocol.task_states import TaskState

log = logging.getLogger("mq9.tasks")


class Use(Enum):
    """What a FETCH does with the message of a task."""

    WORK = auto()  # The group owns the task, or will own it.
    READ = auto()  # The client gets an ordinary message.
    WAIT = auto()  # The group keeps the message, and looks at it again later.
    LEAVE = auto()  # Like WAIT, but a worker in the same group gets the message at once.
    SKIP = auto()  # The group acknowledges the message.


# Each access to a member of an enum takes as long as a call.
WORK: Final = Use.WORK
_READER: Final = Claim.READER
_UNNAMED: Final = Claim.NONE
_AGENT: Final = Role.AGENT
_CANDIDATE: Final = Role.CANDIDATE

_WAIT_S_MIN: Final = 1.0
_WAIT_S_MAX: Final = 30.0


class Ownership:
    """Decides for the tasks of one partition, and lets groups get their roles on the way."""

    def __init__(self, mailboxes: Mailboxes, roles: Roles) -> None:
        self._mailboxes = mailboxes
        self._roles = roles

    def use_of(
        self,
        mailbox: Mailbox,
        record: TaskRecord,
        *,
        group: Group,
        delivery: Delivery,
        message: StoredMessage,
        lease: Lease,
    ) -> Use:
        """Return what the FETCH with this lease does with a message of the task."""
        owner, claim = record.group, lease.claim
        is_worker = group.role in WORKING_ROLES if owner is None else owner == group.name
        if is_worker and group.role is not _CANDIDATE and not only_reads(group, claim):
            return WORK  # Nearly all tasks take this way.
        if owner is not None and owner not in mailbox.groups:
            record.leave_consumer_group()
        if self._mailboxes.owner.feature_level < GROUP_ROLES:
            return Use.WORK if record.group in (None, group.name) else Use.READ

        # The workers' group can have gone since this FETCH began.
        if claim in WORKER_CLAIMS and group.role in (Role.UNKNOWN, Role.STANDBY):
            self._roles.admit(mailbox, group, claim)
        elif claim is Claim.NONE and group.role is Role.UNKNOWN and record.group is None:
            self._roles.presume(mailbox, group, message)

        use = _use_by(mailbox, record, group=group, delivery=delivery, claim=claim)
        self._note_use(mailbox, group, claim, use)
        return use

    def _note_use(self, mailbox: Mailbox, group: Group, claim: Claim, use: Use) -> None:
        """Give a group the role that its use shows, and log once why it gets no tasks."""
        may_work_later = claim in WORKER_CLAIMS or group.role in WORKING_ROLES
        if use is Use.READ and not may_work_later and group.role is not Role.READER:
            self._roles.assign(mailbox, group, Role.READER)
        elif use is Use.WORK and group.role is Role.CANDIDATE:
            self._roles.confirm(mailbox, group, claim)
        is_denied = group.role is Role.STANDBY or (use is Use.LEAVE and claim is Claim.NONE)
        if is_denied and not group.was_denied:
            group.was_denied = True
            log.info("mailbox %s: %s", mailbox.address.decode(), advice_for(mailbox, group))

    def wait_s(self, record: TaskRecord) -> float:
        """Return how long WAIT lasts. It grows, because thousands of tasks can rest for days."""
        idle_s = (self._mailboxes.clock.wall_ms() - record.updated_ms) / 1000
        return min(max(idle_s / 8, _WAIT_S_MIN), _WAIT_S_MAX)


def only_reads(group: Group, claim: Claim) -> bool:
    """Whether a FETCH takes no task even if its group has the workers."""
    return claim is _READER or (claim is _UNNAMED and group.role is _AGENT)


def _use_by(
    mailbox: Mailbox, record: TaskRecord, *, group: Group, delivery: Delivery, claim: Claim
) -> Use:
    """Decide for a group whose role is up to date."""
    is_needed = not record.has_ended and (delivery.tier, delivery.msg_id) in record.messages
    if only_reads(group, claim):
        if _may_have_workers(group) or record.group == group.name:
            return Use.LEAVE if is_needed else Use.SKIP
        return Use.READ
    if record.group in (None, group.name) and group.role in WORKING_ROLES:
        return Use.WORK
    if group.role in NAMED_ROLES:
        if not is_needed:  # A worker would run the function again for an ordinary message.
            return Use.SKIP
        # The group keeps the message, to continue the task if the other group is removed.
        return Use.WORK if _may_take_over(mailbox, record, delivery) else Use.WAIT
    return Use.WAIT if is_needed and claim in WORKER_CLAIMS else Use.READ


def _may_have_workers(group: Group) -> bool:
    """Whether workers are in a group, or will probably come."""
    if group.role is Role.UNKNOWN:
        return group.name in USUAL_NAMES
    return group.role is not Role.READER


def _may_take_over(mailbox: Mailbox, record: TaskRecord, delivery: Delivery) -> bool:
    """Whether a group that has lost its role has only got this task, and returned it."""
    owner = mailbox.groups[record.group or ""]
    is_untouched = record.state is TaskState.SUBMITTED and not record.has_recorded_work
    is_next = record.messages[0][1] == delivery.msg_id
    return is_untouched and is_next and owner.role not in WORKING_ROLES
