"""Decides which consumer groups of a mailbox are those of its workers, and stores that (`Role`).

An auditor can run a function for each message too, so a FETCH only has a *claim*. The first group
that takes a task keeps the tasks until it is removed. The agent displaces it. So does a named
worker with a usual name, if the group has neither: it may be a reader that merely came first.

    the FETCH comes from                          its group becomes
    the agent of the mailbox                      AGENT, always
    a named worker, if no group keeps the tasks   NAMED or PARTIAL, with one of the USUAL_NAMES
    the first other named worker                  CANDIDATE; with its first task, NAMED or PARTIAL
    any later named worker                        STANDBY
    any other client that reaches a task first    PRESUMED

ownership.py decides by the roles which group gets a task. docs/design/tasks.md#owners has the
reasons.
"""

from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from broker_node.base.callbacks import ignore_result
from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.group_store import GroupStore
from broker_node.mailbox.reading.reader import has_tags
from broker_node.mailbox.state.delivery import Claim
from broker_node.mailbox.state.group import NAMED_ROLES, WORKING_ROLES, Group, Role
from broker_node.mailbox.tasks.task_store import TaskStore
from broker_node.storage.interface import Table
from broker_node.storage.layout import mailbox_range, unpack_task_order_key
from mq9.common.config.features import GROUP_ROLES
from mq9.errors import StorageError, error
from mq9.protocol.message import StoredMessage

# The default of all clients, and the name in the examples of the protocol.
USUAL_NAMES: Final = ("default", "workers")
# So many of the newest tasks, and of the oldest, show which groups have worked so far.
_SAMPLE_TASKS: Final = 16


class Roles:
    """Gives the groups of one partition their roles."""

    def __init__(self, mailboxes: Mailboxes, store: TaskStore) -> None:
        self._mailboxes = mailboxes
        self._store = store

    def on_worker(self, mailbox: Mailbox, group: Group, claim: Claim) -> None:
        """A named worker begins a FETCH. Raises INVALID_REQUEST if it would miss tasks.

        That is so in the group of a reader, which has passed tasks without running them.
        """
        if group.role is Role.AGENT or self._mailboxes.owner.feature_level < GROUP_ROLES:
            return
        if group.role is not Role.READER:
            self.admit(mailbox, group, claim)
        elif _role_for(mailbox, group, claim) is not Role.STANDBY:
            raise error(
                "INVALID_REQUEST",
                reason=f"group {group.name!r} has read tasks of this mailbox without being their "
                "worker, so a worker in it would miss them; use another group, or remove this one "
                "with `mq9 mailbox rm-group`",
            )

    def admit(self, mailbox: Mailbox, group: Group, claim: Claim) -> None:
        """Give the group of a named worker its role, and take that of the groups which it beats."""
        if group.role is Role.UNKNOWN and not any(_other_workers(mailbox, group)):
            self._learn_from_tasks(mailbox)
        self._promote(mailbox, group, _role_for(mailbox, group, claim))

    def confirm(self, mailbox: Mailbox, group: Group, claim: Claim) -> None:
        """Let a candidate keep the tasks, because it takes its first one."""
        self._promote(mailbox, group, _lasting_role(group, claim))

    def _promote(self, mailbox: Mailbox, group: Group, role: Role) -> None:
        if role is group.role:
            return
        for other in _other_workers(mailbox, group):
            if _displaces(role, group, other):
                is_named = other.role in NAMED_ROLES
                self.assign(mailbox, other, Role.STANDBY if is_named else Role.UNKNOWN)
        self.assign(mailbox, group, role)

    def presume(self, mailbox: Mailbox, group: Group, message: StoredMessage) -> None:
        """Let a group without a role or a named worker take tasks, unless others have workers."""
        if _has_workers_for(mailbox, message):
            return
        self._learn_from_tasks(mailbox)
        is_plausible = not mailbox.definition.agent or group.name in USUAL_NAMES
        if is_plausible and not _has_workers_for(mailbox, message):
            self.assign(mailbox, group, Role.PRESUMED)

    def assign(self, mailbox: Mailbox, group: Group, role: Role) -> None:
        """Give a group a role, and store it."""
        group.role = role
        # A failed commit would end the group's leases. The next ACK writes the row in any case.
        if mailbox.backend.is_writable and not self._mailboxes.storage_failure:
            GroupStore.stage(mailbox, group)
            mailbox.after_ack_commit(ignore_result)

    def _learn_from_tasks(self, mailbox: Mailbox) -> None:
        """Give their role to the groups that have run tasks under a release without roles."""
        found: dict[Role, set[Group]] = {Role.NAMED: set(), Role.PRESUMED: set()}
        for key in _sample_keys(mailbox):
            with suppress(StorageError):  # A corrupt task must not stop the others.
                record = self._store.read_record(mailbox, unpack_task_order_key(key)[1])
                group = mailbox.groups.get(record.group or "") if record is not None else None
                if record is not None and group is not None and group.role is Role.UNKNOWN:
                    has_journal = any(attempt.journal for attempt in record.attempts)
                    found[Role.NAMED if has_journal else Role.PRESUMED].add(group)
        role = Role.NAMED if found[Role.NAMED] else Role.PRESUMED
        # That release has let auditors take tasks too.
        usual = {group for group in found[role] if group.name in USUAL_NAMES and not group.tags}
        for group in usual or found[role]:
            self.assign(mailbox, group, role)


def advice_for(mailbox: Mailbox, group: Group) -> str:
    """Say why members of a STANDBY or AGENT group get no tasks, and what changes that."""
    if group.role is Role.AGENT:
        return (
            f"the agent has worked in group {group.name!r}, so its members without a `worker` name "
            "get no tasks. If they must run them, use `work`, set `worker` and `version` in the "
            "FETCH, or remove the group with `mq9 mailbox rm-group`"
        )
    remedy = "use the agent's own `work`, or the group 'default'"
    if (owner := next(_other_workers(mailbox, group), None)) is not None:
        remedy = f"remove the group {owner.name!r} with `mq9 mailbox rm-group`"
    return f"the workers of group {group.name!r} only read tasks. If they must run them, {remedy}"


def _role_for(mailbox: Mailbox, group: Group, claim: Claim) -> Role:
    """Return the role that the claim of a named worker earns its group."""
    if claim is Claim.AGENT:
        return Role.AGENT
    if group.role is Role.CANDIDATE:
        return Role.CANDIDATE
    if group.role in WORKING_ROLES:
        return _lasting_role(group, claim)
    rivals = [each for each in _other_workers(mailbox, group) if not _can_divide(each, claim)]
    if group.name in USUAL_NAMES and all(_yields_to_usual_name(each) for each in rivals):
        return _lasting_role(group, claim)
    return Role.STANDBY if rivals or claim is Claim.GUEST else Role.CANDIDATE


def _lasting_role(group: Group, claim: Claim) -> Role:
    """Return the role with which a group of named workers keeps its tasks."""
    return Role.PARTIAL if claim is Claim.FILTER or group.role is Role.PARTIAL else Role.NAMED


def _displaces(role: Role, group: Group, other: Group) -> bool:
    """Whether a group that gets this role takes the tasks from another one."""
    if role is Role.AGENT:
        return other.role is not Role.AGENT
    if role is not Role.NAMED:
        return False
    return (
        _yields_to_usual_name(other) if group.name in USUAL_NAMES else other.role is Role.CANDIDATE
    )


def _yields_to_usual_name(group: Group) -> bool:
    """Whether nothing shows that a group has workers, except that it came first."""
    is_unnamed = group.role is Role.PRESUMED and group.name not in USUAL_NAMES
    return is_unnamed or group.role is Role.CANDIDATE


def _can_divide(group: Group, claim: Claim) -> bool:
    """Whether a group of workers leaves a part of the tasks to a new worker with this claim."""
    may_leave_some = bool(group.tags) or group.role in (Role.PARTIAL, Role.CANDIDATE)
    return claim is Claim.FILTER and may_leave_some


def _other_workers(mailbox: Mailbox, group: Group) -> Iterator[Group]:
    """Yield the other groups that take tasks."""
    groups = mailbox.groups.values()
    return (each for each in groups if each is not group and each.role in WORKING_ROLES)


def _has_workers_for(mailbox: Mailbox, message: StoredMessage) -> bool:
    """Whether some group is known to work. Presumed ones can divide the tasks by fixed tags."""
    return any(
        group.role in NAMED_ROLES or (group.role is Role.PRESUMED and has_tags(message, group.tags))
        for group in mailbox.groups.values()
    )


def _sample_keys(mailbox: Mailbox) -> Iterator[bytes]:
    """Yield TASK_ORDER keys from both ends, because a backlog can fill either of them."""
    store = mailbox.backend.store
    start, stop = mailbox_range(mailbox.id)
    oldest = store.keys(Table.TASK_ORDER, start, stop, _SAMPLE_TASKS)
    yield from oldest
    if len(oldest) < _SAMPLE_TASKS:
        return
    for _ in range(_SAMPLE_TASKS):
        row = store.last(Table.TASK_ORDER, oldest[-1] + b"\0", stop)
        if row is None:
            return
        stop = row[0]
        yield stop
