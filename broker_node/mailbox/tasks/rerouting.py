"""Routes a waiting task again when its agent is gone. docs/design/routing.md#gone-agents.

A routed task keeps its request. While it waits for a worker, its `start_by_ms` makes the partition
check it from time to time. Nothing tells a mailbox that its agent has left, so the check asks the
registry; and because the time is stored with the task, no failover can lose a check.

    the check finds                              the task
    the agent is gone                            moves to its successor, or waits for one
    the same, but the task has recorded work     stays, and its status says why
    the agent has just left                      stays, and is checked when the agent would be gone
    the mailbox is paused                        is treated as if its agent were present
    it has rejected the task, or is too slow     can move early, to an equally fit agent

Checks come in no particular order, but the turns of a conversation and the tasks of a fair key must
keep theirs. So no check takes its task from a gone agent. It starts an *evacuation*, which moves
all waiting tasks of that agent, the oldest first. An exclusion starts one too, because the workers
of the excluded agent would take the tasks before their checks.

Only a task that should move causes a search, as for AGENT.ROUTE, with the grants that its author
has now. Tasks with the same request share one search, and spread over its result. An evacuation is
only in memory; if it is lost, the next check starts another.
"""

from collections import Counter
from itertools import groupby, islice
from typing import Final, NamedTuple

import msgspec

from broker_node.base.coroutines import spawn
from broker_node.base.holdings import holds
from broker_node.mailbox.model import Mailbox, RouteRequest, RoutingChoice, TaskOpening
from broker_node.mailbox.routing import next_agent
from broker_node.mailbox.routing.replaced_agents import ReplacedAgents
from broker_node.mailbox.shared.survey import AgentPresence, RerouteQuery, Scout, Survey
from broker_node.mailbox.state.delivery import DELAYED
from broker_node.mailbox.state.task_record import Task, TaskRecord
from broker_node.mailbox.tasks.backlog import next_iteration, routed_backlog
from broker_node.mailbox.tasks.moves import RETRY_MS, Destination, Moves, TaskSighting
from broker_node.mailbox.tasks.task_store import TaskStore
from broker_node.mailbox.writing.transfers import ReplyDone
from broker_node.mailbox.writing.writer import MessageWriter
from broker_node.registry.pulses import NEVER_MS
from mq9.common.config.limits import (
    AGENT_GONE_S,
    ROUTED_MOVES_MAX,
    START_WITHIN_S_DEFAULT,
    TASK_MESSAGES_MAX,
)
from mq9.protocol.routing import Reason
from mq9.protocol.task_states import TaskState

EVACUATE: Final = b"$mq9.IN.ROUTING.EVACUATE"  # The body is a msgpack array: address, agent.

_CHECK_MS: Final = 1000 * START_WITHIN_S_DEFAULT  # The time between two checks of an old task.
# A postponed task is still checked, because a client can end its pause early.
_POSTPONED_CHECK_MS: Final = 600_000
# Each check writes the task. So a long backlog is checked less often: 100 tasks in a second.
_CHECK_SPACING_MS: Final = 10
_TASKS_PER_QUESTION: Final = 64  # So many tasks can all move in one iteration of the event loop.
# Few questions run at once, because each can take a place among the searches of the registry.
_QUESTIONS_MAX: Final = 4


class _Mover(NamedTuple):
    """A task that should move if there is a mailbox for it."""

    seen: TaskSighting
    reason: Reason


@holds(for_requests="_due _asking _evacuations")
class Rerouting:
    """Checks the routed tasks of one partition, and moves those whose agents are gone."""

    def __init__(self, writer: MessageWriter, store: TaskStore, moves: Moves, scout: Scout) -> None:
        self._mailboxes = writer.mailboxes
        self._groups = writer.fetcher.groups
        self._clock = writer.mailboxes.clock
        self._store = store
        self._moves = moves
        self._scout = scout
        self.replaced_agents = ReplacedAgents(scout, self._clock)
        self._opened_ms = self._clock.wall_ms()
        self._due: dict[
            RerouteQuery, dict[bytes, TaskSighting]
        ] = {}  # For each question, the tasks by id.
        self._asking = 0  # The number of questions in progress.
        # The evacuations in progress, each with its agent.
        self._evacuations: set[tuple[Mailbox, str]] = set()

    @staticmethod
    def passes_rejection_on(record: TaskRecord) -> bool:
        """Whether another agent may get the task that a worker rejects."""
        choice = record.opening.choice
        if record.processed:
            return False
        if record.opening.alternatives:
            return True
        if choice is None or choice.request is None:
            return False
        return next_agent.may_move_early(choice, choice.request)

    def check(self, mailbox: Mailbox, task: Task) -> None:
        """Check a task whose `start_by_ms` has come, and plan its next check."""
        record = task.record
        if _has_named_alternative(record):
            self._moves.to_named_alternative(mailbox, task)
            return
        question = _question_of(mailbox, record.opening)
        has_worker = record.state is TaskState.WORKING and not (record.wait or record.pause)
        needs_checks = question is not None and (record.state is TaskState.SUBMITTED or has_worker)
        record.plan_start_check(self._next_check_ms(mailbox, task) if needs_checks else 0)
        self._store.change(mailbox, task, None)
        if question is not None and record.state is TaskState.SUBMITTED:
            if not self._due:
                self._ask_soon()
            self._due.setdefault(question, {})[task.id] = TaskSighting.of(mailbox, task)
        if needs_checks and not mailbox.groups_loaded:
            self._groups.load(mailbox)  # After a restart, this lets the lease of a dead worker end.

    def close(self) -> None:
        """Forget the checks that have not begun. The next leader repeats them."""
        self._due.clear()
        self._evacuations.clear()

    def on_evacuate(self, body: bytes, done: ReplyDone) -> None:
        """Reply to EVACUATE: an agent has been excluded."""
        address, agent = msgspec.msgpack.decode(body, type=tuple[bytes, str])
        if (mailbox := self._mailboxes.lookup(address)) is not None:
            self.replaced_agents.on_excluded(mailbox, agent)
            self._begin_evacuation(mailbox, agent)
        done(None, b"")

    def _next_check_ms(self, mailbox: Mailbox, task: Task) -> int:
        """Return the time of the next check. The pauses grow with the age of the task."""
        record, now_ms, hints = task.record, self._clock.wall_ms(), mailbox.hints
        if record.is_rejected:
            return now_ms + RETRY_MS
        pause_ms = max(record.start_within_ms, min((now_ms - record.created_ms) // 2, _CHECK_MS))
        hints.checks_planned_until_ms = max(
            hints.checks_planned_until_ms + _CHECK_SPACING_MS, now_ms
        )
        postponed_ms = min(_postponed_until_ms(mailbox, task), now_ms + _POSTPONED_CHECK_MS)
        return max(now_ms + pause_ms, postponed_ms, hints.checks_planned_until_ms)

    # --- Questions --------------------------------------------------------------------------------

    def _ask_soon(self) -> None:
        """Ask the registry after this iteration, in which more tasks can get the same question."""
        self._mailboxes.timers.at(self._clock.monotonic_s(), self._ask)

    def _ask(self) -> None:
        """Start the next questions. One with further tasks goes to the end of the queue."""
        for question in list(islice(self._due, _QUESTIONS_MAX - self._asking)):
            tasks = self._due.pop(question)
            first = [tasks.pop(each) for each in list(islice(tasks, _TASKS_PER_QUESTION))]
            if tasks:
                self._due[question] = tasks
            self._asking += 1
            spawn(self._decide(question, first), self._on_decided)

    def _on_decided(self, _failure: object) -> None:
        """Start further questions. After an error, the tasks wait for their next check."""
        self._asking -= 1
        if self._due:
            self._ask_soon()

    async def _decide(self, question: RerouteQuery, tasks: list[TaskSighting]) -> None:
        """Move the tasks that may leave early, and evacuate the agent if it is gone."""
        presence = await self._scout.presence(question)
        movers = [
            _Mover(seen, reason)
            for seen in tasks
            if (reason := self._reason_to_move(seen, question.request, presence)) is not None
        ]
        early = [each for each in movers if each.reason is not Reason.GONE]
        stranded = [
            seen
            for seen, reason in movers
            if reason is Reason.GONE and self._may_evacuate(seen.mailbox, question.agent)
        ]
        if not (early or stranded):
            return
        survey = await self._scout.survey(question, presence)
        for seen in stranded:
            choice = _choice_of(seen.opening)
            if next_agent.next_mailboxes(choice, question.request, survey, Reason.GONE, Counter()):
                self._begin_evacuation(seen.mailbox, question.agent)
                break
        await self._move_all(question, survey, early)

    async def _move_all(self, question: RerouteQuery, survey: Survey, movers: list[_Mover]) -> None:
        """Move each task to its best agent. `added` counts the load that the survey lacks."""
        added = Counter[str]()
        for seen, reason in movers:
            choice = _choice_of(seen.opening)
            mailboxes = next_agent.next_mailboxes(choice, question.request, survey, reason, added)
            if mailboxes and question.conversation and reason is Reason.GONE:
                mailboxes = [await self._scout.agent_of_conversation(question, mailboxes)]
            if mailboxes:
                added.update({mailboxes[0]: 1, question.mailbox: -1})
            self._move(seen, _destinations(seen.opening, survey, mailboxes, reason))

    def _move(self, seen: TaskSighting, destinations: list[Destination]) -> None:
        task = self._moves.if_unchanged(seen)
        if task is not None and (destinations or task.record.is_rejected):
            self._moves.move(seen.mailbox, task, destinations)

    # --- Evacuations ------------------------------------------------------------------------------

    def _may_evacuate(self, mailbox: Mailbox, agent: str) -> bool:
        is_running = (mailbox, agent) in self._evacuations
        return not is_running and self._clock.wall_ms() >= mailbox.hints.next_evacuation_ms

    def _begin_evacuation(self, mailbox: Mailbox, agent: str) -> None:
        """Start an evacuation. If it is too early, or if it fails, a later check starts one."""
        if self._may_evacuate(mailbox, agent):
            key = mailbox, agent
            self._evacuations.add(key)
            spawn(self._evacuate(mailbox, agent), lambda _: self._evacuations.discard(key))

    async def _evacuate(self, mailbox: Mailbox, agent: str) -> None:
        """Move the waiting tasks of a gone agent, the oldest first."""
        backlog = await routed_backlog(self._mailboxes, self._store, self._moves, mailbox)
        # Tasks that cannot move must not cause more work than their checks do.
        mailbox.hints.next_evacuation_ms = self._clock.wall_ms() + _CHECK_SPACING_MS * len(backlog)
        for start in range(0, len(backlog), _TASKS_PER_QUESTION):
            await next_iteration(self._mailboxes)
            if not self._moves.is_here(mailbox):
                return
            ids = backlog[start : start + _TASKS_PER_QUESTION]
            found = filter(None, [self._store.find(mailbox, task_id) for task_id in ids])
            tasks = [
                TaskSighting.of(mailbox, task) for task in found if _can_be_evacuated(task.record)
            ]
            for question, run in groupby(tasks, lambda each: _question_of(mailbox, each.opening)):
                if question is not None and question.agent == agent:
                    await self._move_from_gone_agent(question, list(run))

    async def _move_from_gone_agent(
        self, question: RerouteQuery, tasks: list[TaskSighting]
    ) -> None:
        presence = await self._scout.presence(question)
        if not presence.is_registered:  # One task has waited long enough, which counts for all.
            presence = presence._replace(is_registered=True, absent_ms=1000 * AGENT_GONE_S)
        movers = [
            _Mover(seen, Reason.GONE)
            for seen in tasks
            if self._reason_to_move(seen, question.request, presence) is Reason.GONE
        ]
        if movers:
            await self._move_all(question, await self._scout.survey(question, presence), movers)

    # --- One task ---------------------------------------------------------------------------------

    def _reason_to_move(
        self, seen: TaskSighting, request: RouteRequest, presence: AgentPresence
    ) -> Reason | None:
        """Record the presence of the agent in the task, and return why it moves, if it does."""
        task = self._moves.if_unchanged(seen)
        if task is None:
            return None
        record = task.record
        if record.is_rejected:
            return Reason.REJECTED
        is_excluded = presence.absent_ms == NEVER_MS
        if seen.mailbox.definition.current_pause(self._clock) and not is_excluded:
            presence = AgentPresence()  # Its workers may have stopped for a migration.
        self._record_presence(seen.mailbox, task, presence)
        if not _can_move(seen.mailbox, task, self._clock.wall_ms()):
            return None
        if record.is_agent_gone:
            return Reason.GONE
        # A restart moves nothing, unless the caller has chosen how long the task may wait.
        may_be_restarting = record.absent_since_ms and record.start_within_ms == _CHECK_MS
        is_early = not record.attempt and next_agent.may_move_early(
            _choice_of(seen.opening), request
        )
        return Reason.NOT_STARTED if is_early and not may_be_restarting else None

    def _record_presence(self, mailbox: Mailbox, task: Task, presence: AgentPresence) -> None:
        """Store in the task since when its agent is absent, and whether it counts as gone."""
        record, now_ms = task.record, self._clock.wall_ms()
        if not presence.is_registered:  # Nobody knows since when, so the first check counts.
            since_ms = record.absent_since_ms or now_ms
        elif presence.absent_ms is None:
            since_ms = 0
        elif record.is_agent_gone:
            since_ms = record.absent_since_ms
        else:
            since_ms = max(now_ms - presence.absent_ms, 1)
        # While this partition was closed, the agent may have been unable to reach its broker.
        # After a pause, its workers get the same time to start again.
        gone_ms = max(since_ms, self._opened_ms, _pause_end_ms(mailbox)) + 1000 * AGENT_GONE_S
        is_excluded = presence.absent_ms == NEVER_MS

        before = record.absent_since_ms, record.is_agent_gone, record.start_by_ms
        record.record_absence(since_ms, gone_ms=gone_ms, is_gone=is_excluded or now_ms >= gone_ms)
        if (record.absent_since_ms, record.is_agent_gone, record.start_by_ms) != before:
            self._store.change(mailbox, task, None)


def _pause_end_ms(mailbox: Mailbox) -> int:
    """Return the end of the mailbox's latest pause, or 0 if none is known."""
    pause = mailbox.definition.pause
    return mailbox.hints.resumed_ms if pause is None else pause.until_ms


def _can_be_evacuated(record: TaskRecord) -> bool:
    """Whether the task waits for a worker, and has no other reason to move."""
    moves_anyway = record.is_rejected or _has_named_alternative(record)
    return record.state is TaskState.SUBMITTED and not moves_anyway


def _has_named_alternative(record: TaskRecord) -> bool:
    """Whether the task goes to the next mailbox of a list, whatever the registry says."""
    choice = record.opening.choice
    is_list = bool(record.opening.alternatives) and (choice is None or choice.is_ordered)
    return is_list and (record.is_rejected or not record.attempt)


def _postponed_until_ms(mailbox: Mailbox, task: Task) -> int:
    """Return when the delay of the task's message ends, or 0 if it has none.

    A delay follows a failed attempt, or the request of a worker.
    """
    group = mailbox.groups.get(task.record.group or "")
    delivery = None if group is None else group.separate_by_id().get(task.current)
    return delivery.due_ms if delivery is not None and delivery.state == DELAYED else 0


def _can_move(mailbox: Mailbox, task: Task, now_ms: int) -> bool:
    """Whether another agent can begin the task now, and repeats nothing that is recorded."""
    record = task.record
    is_postponed = _postponed_until_ms(mailbox, task) > now_ms
    # One commit must move all signals.
    has_many_signals = record.log is not None and record.log.signals > TASK_MESSAGES_MAX
    has_moved_often = len(_choice_of(record.opening).left) >= ROUTED_MOVES_MAX
    return not (record.has_recorded_work or is_postponed or has_many_signals or has_moved_often)


def _choice_of(opening: TaskOpening) -> RoutingChoice:
    assert opening.choice is not None, "only a routed task has a question"
    return opening.choice


def _question_of(mailbox: Mailbox, opening: TaskOpening) -> RerouteQuery | None:
    """Return what to ask the registry, or None if the task cannot be routed again."""
    choice = opening.choice
    if choice is None:
        return None
    request, among = choice.request, frozenset[str]()
    if request is None and choice.requirement is not None and opening.alternatives:
        # Release 0.7 has not stored the prefix of the tenant, so only its alternatives are safe.
        wanted = choice.requirement
        request = RouteRequest(
            wanted.text,
            min_confidence=choice.routing.min_confidence,
            prefix="",
            owner=wanted.owner,
            verified=wanted.verified,
            tags=wanted.tags,
            waits_for_offline=wanted.may_be_offline,
            may_move_early=True,
        )
        among = frozenset(each.agent for each in choice.routing.candidates)
    if request is None:
        return None
    agent, author = choice.routing.agent, opening.author
    return RerouteQuery(mailbox.name, agent, request, author, choice.conversation, among)


def _destinations(
    opening: TaskOpening, survey: Survey, mailboxes: list[str], reason: Reason
) -> list[Destination]:
    choice = _choice_of(opening)
    # A task without a request, as release 0.7 has stored it, keeps to its alternatives.
    if choice.request is None:
        mailboxes = [each for each in mailboxes if each.encode() in opening.alternatives]
    else:
        choice = next_agent.with_survey(choice, survey)
    return [
        Destination(
            each.encode(),
            next_agent.with_evidence(next_agent.moved(choice, each, reason), survey),
            tuple(other for other in opening.alternatives if other != each.encode()),
        )
        for each in mailboxes
    ]
