"""Lets messages wait for the verdicts of their guards, and continue in their order.

mailbox/writing/guarding.py writes the questions, and applies the answers.
"""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

from broker_node.access.guard_waits import GuardWait, GuardWaits
from broker_node.access.referees import Answer, Question, Referee, RefereeLink, Role
from broker_node.access.rules.principal import OPERATOR_NAME, Author
from broker_node.access.searches import Lane, SearchTicket
from broker_node.base.callbacks import Done
from broker_node.base.holdings import holds
from broker_node.base.loop_hooks import LoopHooks
from broker_node.policy.checks import Guard
from mq9.common.base.clock import Clock
from mq9.common.base.shares import Shares
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import GUARD_QUEUE_BYTES_MAX, REFEREE_QUEUE_MAX
from mq9.errors import NotLoaded, error
from mq9.protocol.guard import VERDICTS
from mq9.protocol.judge import Outcome
from mq9.protocol.model_status import ModelStatus

# The sender of the questions. No user can have this name, and no line applies to it.
ASKER: Final = Author("$guard", frozenset(), "")

_REQUEST_BYTES_MIN: Final = GUARD_QUEUE_BYTES_MAX // REFEREE_QUEUE_MAX
_LOOK_UP_INTERVAL_S: Final = 2  # Monitoring is late by this time.
_RESUMED_PER_SLICE: Final = internal_bound("access.guards.resumed", 16)


class GuardQuestion(NamedTuple):
    """A `GuardedMessage` as JSON, for one guard."""

    guard: Guard
    tenant: str
    body: bytes


@dataclass(slots=True)
class GuardTicket:
    """The answers for one request, which it keeps while the broker processes it again."""

    answers: dict[GuardQuestion, Answer] = field(default_factory=dict)
    has_waited: bool = False
    wait: GuardWait = field(default_factory=GuardWait)
    searches: SearchTicket = field(default_factory=SearchTicket)


@dataclass(slots=True, eq=False)
class _Job:
    """One wait of a request."""

    lane: Lane
    ticket: GuardTicket
    missing: set[GuardQuestion]
    size_bytes: int
    resume: Done


@holds(for_partitions="_lanes _waiting")
class Guards:
    """The guards of one broker, and the requests that wait for them."""

    def __init__(self, link: RefereeLink, timeout_s: float, clock: Clock, hooks: LoopHooks) -> None:
        self._new_referee: Callable[[Role], Referee] = partial(
            Referee, link=link, clock=clock, hooks=hooks
        )
        self._timeout_s = timeout_s
        self._clock = clock
        self._hooks = hooks
        self._next_look_up_s = 0.0
        self._referees: dict[Role, Referee] = {}
        self._lanes: dict[Lane, deque[_Job]] = {}
        self._waiting = Shares(GUARD_QUEUE_BYTES_MAX)
        self._is_closed = False
        self.waits = GuardWaits(clock)

    @property
    def referees(self) -> list[Referee]:
        """The guards that this broker has asked."""
        return list(self._referees.values())

    def status_of(self, guard: Guard) -> ModelStatus | None:
        """Return what the recent questions and lookups have shown, if there were any."""
        return self._referee(guard).status

    def look_up(self, guards: Iterable[Guard]) -> None:
        """Find out whether these guards are online, also while no message comes. Call it often."""
        now_s = self._clock.monotonic_s()
        if self._is_closed or now_s < self._next_look_up_s:
            return
        self._next_look_up_s = now_s + _LOOK_UP_INTERVAL_S
        for guard in guards:
            self._referee(guard).look_up()

    def require_answers(
        self, ticket: GuardTicket, lane: Lane, questions: Sequence[GuardQuestion], size_bytes: int
    ) -> None:
        """Raise NotLoaded until the ticket has all answers, and no earlier request waits."""
        missing = [each for each in dict.fromkeys(questions) if each not in ticket.answers]
        if ticket.has_waited and not missing:
            return
        size_bytes = max(size_bytes, _REQUEST_BYTES_MIN)

        def wait(resume: Done, _account: str) -> None:
            self._add(_Job(lane, ticket, set(missing), size_bytes, resume), missing)

        if missing:
            ticket.wait.begin(missing[0].guard.name)
        raise NotLoaded(wait)

    def is_mailbox_of_guard(self, address: bytes) -> bool:
        """Return whether this broker sends questions to this mailbox."""
        return any(each.mailbox.encode() == address for each in self._referees.values())

    def close(self) -> None:
        """Reject the waiting requests."""
        self._is_closed = True
        lanes, self._lanes = self._lanes, {}
        for referee in self._referees.values():
            referee.close()
        for lane, jobs in lanes.items():
            for job in jobs:
                self._waiting.add(lane.user, -job.size_bytes)
                job.resume(error("UNAVAILABLE", reason="the broker is stopping"))

    def _add(self, job: _Job, questions: list[GuardQuestion]) -> None:
        user = job.lane.user
        if self._is_closed or not self._waiting.has_capacity(user):
            self.waits.on_refused(job.ticket.wait, "its queue is full")
            job.resume(error("UNAVAILABLE", reason="too many messages wait for guards; retry"))
            return
        self._waiting.add(user, job.size_bytes)
        jobs = self._lanes.setdefault(job.lane, deque())
        if job.ticket.has_waited:  # A request with further questions keeps its place.
            jobs.appendleft(job)
        else:
            jobs.append(job)
        self._resume_soon(job.lane)
        for each in questions:
            question = Question(each.body, each.tenant, user, _read_result)
            self._referee(each.guard).ask(question, partial(self._on_answer, job, each))

    def _referee(self, guard: Guard) -> Referee:
        role = Role(guard.name, self._timeout_s, is_guard=True, owners=(guard.user, OPERATOR_NAME))
        if role not in self._referees:
            self._referees[role] = self._new_referee(role)
        return self._referees[role]

    def _on_answer(self, job: _Job, question: GuardQuestion, answer: Answer) -> None:
        job.ticket.answers[question] = answer
        job.missing.remove(question)
        self._resume_soon(job.lane)

    def _is_ready(self, lane: Lane) -> bool:
        return lane in self._lanes and not self._lanes[lane][0].missing

    def _resume_soon(self, lane: Lane) -> None:
        if self._is_ready(lane):
            self._hooks.call_soon(partial(self._resume, lane))

    def _resume(self, lane: Lane) -> None:
        """Continue the first requests of a lane, as far as they have their answers."""
        for _ in range(_RESUMED_PER_SLICE):
            if not self._is_ready(lane):
                return
            job = self._lanes[lane].popleft()
            if not self._lanes[lane]:
                del self._lanes[lane]
            self._waiting.add(lane.user, -job.size_bytes)
            job.ticket.has_waited = True
            job.ticket.wait.end()
            job.resume(None)
        self._resume_soon(lane)


def _read_result(result: object) -> Answer:
    word = result.strip().lower() if isinstance(result, str) else ""
    if word not in VERDICTS:
        return Answer(Outcome.INVALID)
    return Answer(Outcome.CHOSEN, VERDICTS.index(word))
