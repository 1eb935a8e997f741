"""Asks the judge or a guard, by sending it an ordinary task.

A referee is an agent, and its mailbox can be on any broker. The broker asks with its own rights:
the operator has named the referee, so callers need no grant.
"""

from collections.abc import Callable
from contextlib import closing, suppress
from itertools import count
from typing import TYPE_CHECKING, Any, Final

import msgspec

from broker_node.access.guards import ASKER
from broker_node.access.referees import Answer, Assignment, Incumbent, Question, Role, log
from broker_node.base.coroutines import wait
from broker_node.base.subjects import COMMAND_PREFIX
from broker_node.commands.request import Request
from broker_node.dispatch.port import Port, failure_in
from broker_node.policy.checks import GUARD, INJECTION, Action, Finding, violation
from mq9.common.base.clock import stored_ms
from mq9.common.config.limits import JUDGE_QUESTIONS_MAX, JUDGE_TASK_TTL_S, REFEREE_WORK_S_MAX
from mq9.errors import Mq9Error
from mq9.nats.replies import header_block
from mq9.protocol.guard import PROBE_TEXT, GuardedMessage
from mq9.protocol.judge import Outcome
from mq9.protocol.model_status import TIMEOUT_HEADER, ModelReport, ModelState, ModelStatus
from mq9.protocol.task_states import TaskState

if TYPE_CHECKING:
    from broker_node.dispatch.broker import Broker

_PROTOCOL: Final = "referee"
_GUARD_TRIES_MAX: Final = 3
# The task outlasts its question, so that its expiry never looks like a failure of the referee.
_NEW_TASK: Final = {"mq9-task": "new", "mq9-ttl": str(REFEREE_WORK_S_MAX + 1)}
_STARTED_GENERATION: Final = 2  # The first events of a task say `submitted` and `working`.
_RUNNING: Final = (TaskState.SUBMITTED, TaskState.WORKING)
# Only a port with a connection id can make a long poll. These ids begin so high that no real
# connection has them.
_connection_ids: Final = count(1 << 45)


class _Agent(msgspec.Struct):
    """The fields that tell one run of an agent from another. Its card can have any values."""

    name: str
    mailbox: str
    revision: int
    registered_at: int
    instance: Any = None
    instances: Any = None


class _DiscoverReply(msgspec.Struct):
    agents: list[_Agent]


class _Event(msgspec.Struct):
    time_ms: int
    event: msgspec.Raw = msgspec.Raw()

    @property
    def report(self) -> ModelStatus | None:
        with suppress(ValueError):  # A referee can also have events of its own.
            return msgspec.json.decode(self.event, type=ModelReport).model_service
        return None


class _TaskReply(msgspec.Struct):
    """The fields that the replies to MSG.SEND, TASK.GET and TASK.LIST have about a task."""

    task: str
    generation: int
    state: str = TaskState.SUBMITTED
    updated_ms: int = 0
    result: Any = None
    quarantined: bool = False
    events: tuple[_Event, ...] = ()


class _ListReply(msgspec.Struct):
    tasks: list[_TaskReply]


class RefereeTasks:
    """The `RefereeLink` of a broker."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker

    async def find(self, role: Role) -> Incumbent | None:
        # DISCOVER omits an agent that is offline, so such a referee costs no waiting.
        with closing(Port(self._broker, _PROTOCOL)) as port:
            for owner in role.owners:
                query = {"name": role.name, "owner": owner}
                found = await port.result_of(b"AGENT.DISCOVER", query, _DiscoverReply)
                if agent := next((each for each in found.agents if each.name == role.name), None):
                    return Incumbent(agent.mailbox, agent)
        return None

    async def ask(self, role: Role, question: Question, assignment: Assignment) -> Answer:
        if role.is_guard and self._broker.settings.guard_probe:
            return await self._ask_with_probes(role, question, assignment)
        return await self._ask_once(role, question, assignment)

    async def _ask_with_probes(
        self, role: Role, question: Question, assignment: Assignment
    ) -> Answer:
        """Ask a guard. If it keeps failing only on this message, the verdict is `reject`."""
        for _ in range(_GUARD_TRIES_MAX):
            answer = await self._ask_once(role, question, assignment)
            if answer.is_verdict:
                return answer
            probed = await self._ask_once(role, _probe_for(question), assignment)
            if not probed.is_verdict:
                return answer
        log.warning("%s fails only on one message, which is rejected", role)
        return question.read("reject")

    async def _ask_once(self, role: Role, question: Question, assignment: Assignment) -> Answer:
        mailbox = assignment.mailbox
        with closing(self._new_port()) as port:
            reply: bytes = await wait(self._submit, port, role, mailbox, question.body)
            if (refusal := self._refusal_in(reply, mailbox)) is not None:
                return Answer(Outcome.FAILED, refusal=refusal)
            if (failure := failure_in(reply)) is not None:
                raise failure
            task = msgspec.json.decode(reply, type=_TaskReply)
            assignment.task = task.task
            command, wait_ms = f"TASK.GET.{mailbox}.{task.task}".encode(), 1000 * JUDGE_TASK_TTL_S
            while task.state in _RUNNING:
                poll = {"after": task.generation, "max_wait_ms": wait_ms}
                task = await port.result_of(command, poll, _TaskReply)
                for report in filter(None, (each.report for each in task.events)):
                    assignment.on_report(report)
        if task.state != TaskState.COMPLETED:
            return Answer(Outcome.FAILED)
        return question.read(task.result)

    def withdraw(self, assignment: Assignment) -> None:
        if assignment.task:
            port = Port(self._broker, _PROTOCOL)
            command = f"TASK.CANCEL.{assignment.mailbox}.{assignment.task}".encode()
            body = {"reason": "no verdict in time"}
            port.call(command, body, object, lambda _: port.close())

    async def last_progress_ms(self, mailbox: str) -> int:
        with closing(self._new_port()) as port:
            # In this order, a task that ends meanwhile is not missed.
            reported_ms = await self._last_report_ms(port, mailbox)
            completed = await self._list(port, mailbox, TaskState.COMPLETED, 1)
        latest_ms = max([reported_ms, *(each.updated_ms for each in completed)])
        return stored_ms(self._broker.clock, latest_ms) if latest_ms else 0

    async def _last_report_ms(self, port: Port, mailbox: str) -> int:
        """Return the time of the latest event of a running task if it is progress, or else 0."""
        running = await self._list(port, mailbox, TaskState.WORKING, JUDGE_QUESTIONS_MAX)
        task = next((each for each in running if each.generation > _STARTED_GENERATION), None)
        if task is None:
            return 0
        command = f"TASK.GET.{mailbox}.{task.task}".encode()
        task = await port.result_of(command, {"after": task.generation - 1}, _TaskReply)
        for event in reversed(task.events):
            if (report := event.report) is not None and report.state is not ModelState.DOWN:
                return event.time_ms
        return 0

    async def _list(
        self, port: Port, mailbox: str, state: TaskState, limit: int
    ) -> list[_TaskReply]:
        """Return the tasks with the latest change, also from a private mailbox."""
        route = self._broker.route(COMMAND_PREFIX + f"TASK.LIST.{mailbox}".encode())
        body = msgspec.json.encode({"state": state, "limit": limit})

        def send(done: Callable[[bytes], None]) -> None:
            reply_to = port.expect(lambda _, reply: done(reply))
            request = Request(self._broker, port, route, reply_to, b"", body)
            request.owner_hash = None  # The operator's choice replaces the owner token.
            self._broker.process(request)

        reply: bytes = await wait(send)
        if (failure := failure_in(reply)) is not None:
            raise failure
        return msgspec.json.decode(reply, type=_ListReply).tasks

    def _refusal_in(self, reply: bytes, mailbox: str) -> Mq9Error | None:
        """Return the caller's error if a guard or the score has rejected or held the question."""
        checks = self._broker.access.checks
        check = checks.line_for(mailbox.encode()) if checks is not None else None
        if check is None or not check.can_hold_tasks:
            return None
        if (failure := failure_in(reply)) is not None:
            return failure if failure.code == "POLICY_VIOLATION" else None
        if not msgspec.json.decode(reply, type=_TaskReply).quarantined:
            return None
        kind = GUARD if check.guard is not None else INJECTION
        findings = [Finding(kind, 1, Action.REJECT, check.line_of(kind))]
        return violation(findings, "; a question for the judge cannot wait for a review")

    def _new_port(self) -> Port:
        return Port(self._broker, _PROTOCOL, next(_connection_ids))

    def _submit(
        self, port: Port, role: Role, mailbox: str, body: bytes, done: Callable[[bytes], None]
    ) -> None:
        route = self._broker.route(COMMAND_PREFIX + f"MSG.SEND.{mailbox}".encode())
        reply_to = port.expect(lambda _, reply: done(reply))
        header = header_block(_NEW_TASK | {TIMEOUT_HEADER: f"{role.timeout_s:g}"})
        request = Request(self._broker, port, route, reply_to, header, body)
        if role.is_guard:
            request.author = ASKER
        self._broker.process(request)


def _probe_for(question: Question) -> Question:
    """Return a guard's question with harmless content."""
    message = msgspec.json.decode(question.body, type=GuardedMessage)
    probe = GuardedMessage(message.mailbox, message.sender, PROBE_TEXT)
    return question._replace(body=msgspec.json.encode(probe))
