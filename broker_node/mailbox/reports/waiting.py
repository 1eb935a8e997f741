"""Explains why a task waits.

Nothing of this is stored: the reason follows from the task, its consumer group and the waiting
requests. `WaitExplainer.of` returns the first reason that applies, in this order:

- The task itself needs no worker now: it asks, is paused, waits, or is delayed.
- The mailbox delivers nothing, because an operator has paused it.
- Even a free worker would not get its message: it waits for a retry, or its key is in use.
- No suitable worker is free, or the rate limit holds the task back.
"""

from collections.abc import Callable
from datetime import UTC, datetime
from itertools import islice
from typing import Any, Final, NamedTuple, Protocol

from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import DeliveryPause, Mailbox
from broker_node.mailbox.operations.dead_letters import MOVES
from broker_node.mailbox.reading.fair_index import digest_of
from broker_node.mailbox.reading.fetcher import Fetcher
from broker_node.mailbox.reports.description import pause_fields
from broker_node.mailbox.reports.kept_errors import KEPT_ERROR, kept_error_advice
from broker_node.mailbox.reports.repeated_questions import is_repeated
from broker_node.mailbox.reports.unread import REDRIVE_GROUP
from broker_node.mailbox.routing.next_agent import handover_advice
from broker_node.mailbox.state.delivery import DELAYED, NO_CONNECTION, READY, Lease
from broker_node.mailbox.state.fetch_request import responding_polls
from broker_node.mailbox.state.group import WORKING_ROLES, Group, Role
from broker_node.mailbox.state.task_record import Task, TaskRecord
from broker_node.mailbox.state.wait_terms import CHILDREN, PAUSED, SIGNAL, SLEEP, Pause, Wait
from broker_node.mailbox.tasks.cleanup_states import cleanup_state
from broker_node.mailbox.tasks.ownership import only_reads
from broker_node.mailbox.tasks.redaction import redacted
from broker_node.mailbox.tasks.roles import advice_for
from broker_node.mailbox.tasks.tasks import Tasks
from broker_node.mailbox.tasks.tree import latest_node, read_nodes
from broker_node.mailbox.tasks.versions import releases_of
from broker_node.mailbox.writing.retention import Retention
from broker_node.mailbox.writing.transfers import Transfers
from mq9.common.base.clock import shown_ms
from mq9.protocol.task_states import ASKING, ENDED, TaskState

AGENT_GONE: Final = "agent_gone"
DELIVERY_PAUSED: Final = "delivery_paused"
CODES: Final = (
    "answer",
    CHILDREN,
    SIGNAL,
    SLEEP,
    PAUSED,
    "delayed",
    "quarantined",
    "guard",
    DELIVERY_PAUSED,
    "retry",
    "moving",
    "key_in_use",
    "rate_limit",
    "queued",
    "workers_busy",
    "no_worker",
    AGENT_GONE,
    "old_worker",
    "missing_grant",
    "webhook_failing",
)
_GROUPS_MAX: Final = 100  # The likely group of a new task is chosen among this many.
_NODES_MAX: Final = 64  # A missing link is looked for among this many subtasks.

Reason = dict[str, Any]  # The fields `code` and `text`, and those that belong to the code.


class Obstacle(NamedTuple):
    """Why no worker comes, or a message cannot leave."""

    code: str
    text: str
    detail: str  # Only the receivers of the mailbox may see this.


class Partition(Protocol):
    """What the reports use of a partition (broker_node/partitions/partition.py)."""

    mailboxes: Mailboxes
    fetcher: Fetcher
    tasks: Tasks
    retention: Retention
    transfers: Transfers

    def obstacle_of(self, mailbox: Mailbox) -> Obstacle | None: ...


class _Workers(NamedTuple):
    """The workers of one group. The order of the fields ranks the groups of a mailbox."""

    is_present: bool
    working: int  # How many messages they have.
    journal: int  # The newest journal format that one of them knows.


def fair_key_of(partition: Partition, mailbox: Mailbox, task: Task) -> str:
    """Return the fair key of a task, or "" if it has none or its input is gone."""
    options = partition.tasks.inputs.options_of(mailbox, task)
    return options.get(b"fair-key", b"").decode("utf-8", "replace")


def _reason(code: str, text: str, **fields: object) -> Reason:
    return {"code": code, "text": text, **fields}


def _is_of_worker(group: Group, lease: Lease) -> bool:
    if not only_reads(group, lease.claim):
        return True
    # A lease of an earlier leader has lost its claim.
    stored = (group.stored.get(delivery.msg_id) for delivery in lease.deliveries)
    return any(each is not None and each.task for each in stored)


def _is_left_for_workers(group: Group, task: Task) -> bool:
    """Whether the message is delayed only for the readers in its group."""
    terms = group.reserved.get(task.current) if group.reserved else None
    return terms is not None and terms.needs_release


def _for_children(record: TaskRecord, count: int) -> Reason:
    if record.family is not None and record.family.asked:
        return _reason("answer", "a subtask waits for an answer")
    text = "waits for a subtask" if count == 1 else f"waits for {count} subtasks"
    return _reason(CHILDREN, text, children=count)


def _for_gone_agent(record: TaskRecord) -> Reason | None:
    """Return the reason if the task's agent is gone, unless its caller chose to wait."""
    choice = record.opening.choice
    if not record.is_agent_gone or choice is None or choice.request is None:
        return None
    if record.has_recorded_work:
        text = "its agent is gone; it waits for this agent, because another would repeat its steps"
        return _reason(AGENT_GONE, text, recorded_work=True)
    if choice.request.waits_for_offline:
        return None
    advice = handover_advice(choice.routing.agent)
    return _reason(AGENT_GONE, f"its agent is gone, and no other agent can take it yet; {advice}")


class WaitExplainer:
    """Finds out why the tasks of one mailbox wait.

    It caches the state of the groups, so it is valid only within one iteration of the event loop.
    """

    def __init__(
        self,
        partition: Partition,
        mailbox: Mailbox,
        *,
        is_receiver: bool,
        may_find: Callable[[str], bool] = lambda _: False,
    ) -> None:
        """`is_receiver` says that the reader may list all tasks of the mailbox.

        Another reader learns the name of a successor only if `may_find` permits that agent.
        """
        self._may_find = may_find
        self._partition, self._mailbox, self._is_receiver = partition, mailbox, is_receiver
        self._clock = partition.mailboxes.clock
        self._workers: dict[Group, _Workers] = {}
        # For each group and digest of a key, one message that has a place.
        self._holders: dict[Group, dict[bytes, int]] = {}
        if not mailbox.groups_loaded:
            partition.fetcher.groups.load(mailbox)
        self._polling_groups = {
            group
            for poll in responding_polls(mailbox)
            if (group := mailbox.groups.get(poll.params.group)) is not None
            and not only_reads(group, poll.params.claim)
        }
        candidates = [
            each
            for each in islice(mailbox.groups.values(), _GROUPS_MAX)
            if each.name.encode() != REDRIVE_GROUP and each.role not in (Role.READER, Role.STANDBY)
        ]
        # A task that no group has got yet will probably go to the group with the most active
        # workers.
        self._likely_group = max(
            candidates,
            key=lambda each: (each.role in WORKING_ROLES, self._workers_of(each), each.used_ms),
            default=None,
        )

    def fields(self, task: Task) -> dict[str, Any]:
        """Return the fields that the option `why` adds to a task in a reply."""
        reason = self.of(task)
        pause = (
            None if task.record.has_ended else self._mailbox.definition.current_pause(self._clock)
        )
        if pause is not None and reason is not None and reason["code"] != DELIVERY_PAUSED:
            reason["text"] += f"; {self._for_delivery_pause(pause)['text']}"
        fields = {
            "waiting": reason,
            **pause_fields(pause, self._clock),
            "key": fair_key_of(self._partition, self._mailbox, task),
            "compensation": cleanup_state(
                self._partition.tasks.store, self._mailbox, task.record, is_durable=True
            ),
        }
        return {name: value for name, value in fields.items() if value}

    def of(self, task: Task) -> Reason | None:
        """Return why the task waits, or None if it runs or has ended."""
        record = task.record
        if record.has_ended:
            return None
        if record.state in ASKING:
            return self._for_question(task)
        if record.pause is not None:
            return self._for_pause(task, record.pause)
        if record.wait is not None:
            return self._for_wait(task, record.wait)
        if record.not_before_ms > self._clock.wall_ms():
            return self._until(
                "delayed", "the worker of the ended task can stop until", record.not_before_ms
            )
        if record.delayed_ms:
            return self._until("delayed", "delayed until", record.delayed_ms)
        if record.quarantine:
            return _reason("quarantined", "waits in a quarantine for a review")
        guard_waits = self._partition.mailboxes.access.guards.waits
        if text := guard_waits.text_for(self._mailbox.address, task.id):
            return _reason("guard", text if self._is_receiver else "waits for a guard")
        if record.is_rejected:
            return _reason("moving", "the agent has rejected it, and the next agent gets it")
        if not record.messages:  # A program uses this task only to keep its state.
            return None
        return self._for_delivery(task)

    def _for_delivery(self, task: Task) -> Reason | None:
        """Return the reason for a task that has a message for a worker."""
        record = task.record
        pause = self._mailbox.definition.current_pause(self._clock)
        if pause is not None and record.state is not TaskState.WORKING:
            return self._for_delivery_pause(pause)
        group = self.group_of(record)
        if group is None:
            return self._no_worker(record)
        return self._held_back(task, group) or self._in_line(record, group)

    def _for_delivery_pause(self, pause: DeliveryPause) -> Reason:
        text = f"delivery is paused ({pause.reason})" if pause.reason else "delivery is paused"
        if pause.until_ms:
            return self._until(DELIVERY_PAUSED, f"{text} until", pause.until_ms)
        return _reason(DELIVERY_PAUSED, f"{text} until `mq9 mailbox resume`")

    def _for_question(self, task: Task) -> Reason:
        if is_repeated(self._mailbox, task):
            text = (
                "waits for an answer; it has asked the same again "
                "after each of its latest answers, without a new step"
            )
            return _reason("answer", text, repeated=True)
        return _reason("answer", "waits for an answer")

    def _for_pause(self, task: Task, pause: Pause) -> Reason:
        until = "another worker version connects"
        if pause.call:
            until += ", or an operator decides"
        cause = pause.reason
        if not self._is_receiver:
            cause = redacted(cause, is_raised=pause.is_raised)
        reason = _reason(PAUSED, f"paused until {until}: {cause}")
        if not self._is_receiver:
            return reason
        return reason | {
            "version": task.record.attempts[-1].version,
            "expected": pause.expected,
            "actual": pause.actual,
            "decisions": self._partition.tasks.decisions.possible(self._mailbox, task),
        }

    def _for_wait(self, task: Task, wait: Wait) -> Reason:
        """Return the reason for a suspended task, which needs no worker."""
        if wait.code == SLEEP:
            if not wait.name:
                return self._until(SLEEP, "sleeps until", wait.until_ms)
            reason = self._until(SLEEP, f"sleeps ({wait.name}) until", wait.until_ms)
            return reason | {"name": wait.name}
        if wait.code == SIGNAL:
            text = f"waits for the signal {' or '.join(wait.signals)}"
            if not wait.until_ms:
                return _reason(SIGNAL, text, signals=wait.signals)
            reason = self._until(SIGNAL, f"{text} until", wait.until_ms)
            return reason | {"signals": wait.signals}
        return self._with_missing_links(task, _for_children(task.record, len(wait.children)))

    def _with_missing_links(self, task: Task, reason: Reason) -> Reason:
        """Add the clusters that have an open descendant of the task, and cannot be reached."""
        relatives, wait = self._partition.transfers.relatives, task.record.wait
        unlinked = relatives.unlinked_clusters() if relatives is not None else set()
        if not unlinked:
            return reason
        awaited = wait.children[:_NODES_MAX] if wait is not None else []
        nodes = read_nodes(self._mailbox, task.id, 0, _NODES_MAX)
        nodes += filter(None, [latest_node(self._mailbox, task.id, each) for each in awaited])
        addresses = {node.address for node in nodes if node.state not in ENDED}
        names = [
            name
            for name in sorted(unlinked)
            if any(address.endswith(f"@{name}".encode()) for address in addresses)
        ]
        if not names:
            return reason
        text = f"{reason['text']}; there is no link to the cluster {' or '.join(names)}"
        return reason | {"text": text, "unlinked": names}

    def group_of(self, record: TaskRecord) -> Group | None:
        """Return the group that has the task, or will probably get it."""
        return self._mailbox.groups.get(record.group or "", self._likely_group)

    def _held_back(self, task: Task, group: Group) -> Reason | None:
        """Return why even a free worker would not get the task, if there is a reason."""
        record = task.record
        delivery = group.separate_by_id().get(task.current)
        stored = group.stored.get(task.current)
        if stored is not None and stored.dead:
            text = "it has failed, and its dead letter"
            if refusal := self._partition.mailboxes.stops.reason(MOVES, self._mailbox.address, ""):
                return self._blocked(Obstacle("missing_grant", f"{text} lacks a grant", refusal))
            return _reason("moving", f"{text} is not stored yet")
        if record.state is TaskState.WORKING:
            lease = delivery.lease if delivery is not None else None
            if lease is not None and lease.owner == NO_CONNECTION:
                text = "its worker has disconnected, and may return until its lease ends"
                return _reason("no_worker", text)
            count = record.family.open_children if record.family is not None else 0
            return self._with_missing_links(task, _for_children(record, count)) if count else None
        if (
            delivery is not None
            and delivery.state == DELAYED
            and delivery.due_ms > self._clock.wall_ms()
            and not _is_left_for_workers(group, task)
        ):
            return self._for_delay(task, delivery.due_ms)
        return self._key_in_use(task, group) if self._mailbox.definition.key_limit else None

    def _for_delay(self, task: Task, due_ms: int) -> Reason:
        """Return the reason for a task whose message was returned with a delay."""
        record = task.record
        is_postponed = bool(record.attempts) and record.attempts[-1].outcome is TaskState.WORKING
        if is_postponed:
            text = f"waits ({record.reason}) until" if record.reason else "waits until"
            reason = self._until(SLEEP, text, due_ms)
            if advice := kept_error_advice(self._mailbox, task):
                reason |= {"text": f"{reason['text']}; {advice}", KEPT_ERROR: True}
            return reason
        failure = ""
        if record.reason:
            failure = (
                f"attempt {record.failed_attempts or record.attempt} has failed ({record.reason}); "
            )
        return self._until("retry", f"{failure}next attempt at", due_ms)

    def _key_in_use(self, task: Task, group: Group) -> Reason | None:
        """Return the reason if other work has all places of the task's fair key."""
        places = self._partition.fetcher.taker.fair.fairness_of(self._mailbox, group).places
        digest = digest_of(self._mailbox, *task.record.messages[0])
        if places is None:
            return None
        has_place = task.current in places.holders or bool(task.record.held_key)
        if has_place or not places.is_full(digest):
            return None

        if group not in self._holders:
            self._holders[group] = {key: msg_id for msg_id, key in places.holders.items()}
        holder = self._holders[group].get(digest)
        if holder is None:  # No message has a place, so a suspended task holds it.
            other = places.held.any_task(digest).decode()
        else:
            delivery, stored = group.separate_by_id().get(holder), group.stored.get(holder)
            if delivery is None or delivery.state == READY:  # The holder waits for a worker too.
                return None
            other = stored.task.decode() if stored is not None else ""
        key = fair_key_of(self._partition, self._mailbox, task)
        if self._is_receiver and other:
            return _reason(
                "key_in_use", f"its key {key} is in use by task {other}", key=key, task=other
            )
        return _reason("key_in_use", f"its key {key} is in use by other work", key=key)

    def _in_line(self, record: TaskRecord, group: Group) -> Reason | None:
        """Return why no worker has taken a task that is ready for one."""
        if record.state is TaskState.WORKING:
            return None
        workers, rate = self._workers_of(group), self._mailbox.definition.rate_limit
        if not workers.is_present:
            return self._no_worker(record)
        if record.log is not None and record.log.journal > workers.journal:
            return _reason("old_worker", "its journal needs a worker with a newer mq9 client")
        if self._partition.fetcher.taker.fair.paused_until_s(self._mailbox, group) is not None:
            text = f"the mailbox has a rate limit of {rate:g} per second"
            return _reason("rate_limit", text, rate_limit=rate)
        if workers.working:
            text = f"all workers are busy ({workers.working} in process)"
            return _reason("workers_busy", text, working=workers.working)
        return _reason("queued", "a worker is connected, and has not asked for it yet")

    def _workers_of(self, group: Group) -> _Workers:
        if group in self._workers:
            return self._workers[group]
        working = sum(
            lease.held
            for owner, leases in group.leases.items()
            if owner != NO_CONNECTION
            for lease in leases
            if _is_of_worker(group, lease)
        )
        is_polling = group in self._polling_groups
        is_present = bool(working) or is_polling or self._mailbox.waiters.has_subscribers
        journal = max((release.journal for release in releases_of(self._mailbox, group)), default=0)
        self._workers[group] = _Workers(is_present, working, journal)
        return self._workers[group]

    def _no_worker(self, record: TaskRecord) -> Reason:
        """Return why no worker comes, and name the successor of a replaced agent."""
        reason = self._for_absence(record)
        successor = self._partition.tasks.rerouting.replaced_agents.successor_for(self._mailbox)
        if not successor:
            return reason
        name = "another agent"
        if self._is_receiver or self._may_find(successor):
            name = reason["successor"] = self._partition.mailboxes.access.shown_address(successor)
        reason["text"] += f"; its agent was replaced by {name}"
        if record.opening.choice is None:
            reason["text"] += ", which takes over only routed tasks: cancel it, and submit it there"
        return reason

    def _for_absence(self, record: TaskRecord) -> Reason:
        if (reason := _for_gone_agent(record)) is not None:
            return reason
        obstacle = self._partition.obstacle_of(self._mailbox)
        if obstacle is not None:
            return self._blocked(obstacle)
        return _reason("no_worker", f"no worker asks for work{self._advice_for_idle()}")

    def _advice_for_idle(self) -> str:
        """Say why the members of some groups take no task, for a receiver."""
        if not self._is_receiver:
            return ""
        groups = list(islice(self._mailbox.groups.values(), _GROUPS_MAX))
        unnamed = [each for each in groups if each.role is Role.AGENT and each.was_denied]
        standby = [each for each in groups if each.role is Role.STANDBY]
        return "".join(f"; {advice_for(self._mailbox, each)}" for each in unnamed[:1] + standby[:1])

    def _blocked(self, obstacle: Obstacle) -> Reason:
        text = f"{obstacle.text}: {obstacle.detail}" if self._is_receiver else obstacle.text
        return _reason(obstacle.code, text)

    def _until(self, code: str, text: str, due_ms: int) -> Reason:
        """Return a reason whose text ends with the time at which the wait is over."""
        at_ms = shown_ms(self._clock, due_ms)
        moment = datetime.fromtimestamp(at_ms // 1000, UTC)
        return _reason(code, f"{text} {moment:%Y-%m-%d %H:%M:%S} UTC", at_ms=at_ms)
