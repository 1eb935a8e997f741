"""Asks referees: agents whose verdicts the broker awaits, namely the judge and the guards.

This module keeps the open questions and the cached verdicts, and tells a busy referee from one that
is down. Its callers decide what either means for a request. See docs/design/referees.md.
"""

import logging
from collections import OrderedDict
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from functools import partial
from hashlib import blake2b
from typing import Any, Final, NamedTuple, Protocol

from broker_node.base.callbacks import ignore_result
from broker_node.base.coroutines import Runner
from broker_node.base.holdings import holds
from broker_node.base.loop_hooks import Cancellable, LoopHooks
from mq9.common.base.clock import Clock
from mq9.common.base.shares import RoundRobinQueue, Shares
from mq9.common.config.limits import (
    JUDGE_MISSES_MAX,
    JUDGE_QUESTIONS_MAX,
    JUDGE_TASK_TTL_S,
    JUDGE_VERDICT_KEEP_S,
    JUDGE_VERDICTS_MAX,
    REFEREE_QUEUE_MAX,
    REFEREE_WORK_S_MAX,
)
from mq9.errors import CapacityError, Mq9Error
from mq9.protocol.judge import Outcome
from mq9.protocol.model_status import ModelState, ModelStatus

log = logging.getLogger("mq9.referees")

_KEY_BYTES: Final = 16
_ERROR_CHARS_MAX: Final = 200
_STATUS_KEEP_S: Final = 600  # Without further questions, nothing would end an alarm.
_CONTENT_FAILURE_KEEP_S: Final = 60
_LATE_LOG_INTERVAL_S: Final = 60  # A guard that is too slow is so for each message.
_ERRORS: Final = {
    Outcome.OFFLINE: "the agent is offline",
    Outcome.SLOW: "no progress within the timeout",
    Outcome.FAILED: "a task has failed",
    Outcome.INVALID: "a result is no verdict",
}


class Role(NamedTuple):
    """An agent that the operator has named as a referee."""

    name: str
    timeout_s: float  # It is down if it makes no progress for this long.
    is_guard: bool = False
    owners: tuple[str, ...] = ("",)  # the users who may register it; an empty name means anyone

    def __str__(self) -> str:
        return f"the {'guard' if self.is_guard else 'judge'} {self.name!r}"


class Incumbent(NamedTuple):
    """The running agent that has a role."""

    mailbox: str
    version: object  # It changes with the agent's card and with its instances.


class Answer(NamedTuple):
    """How a question has ended."""

    outcome: Outcome
    place: int = 0  # the index of the chosen one among the possible verdicts
    is_cached: bool = False
    refusal: Mq9Error | None = None  # A line with a guard has kept the question from the judge.

    @property
    def is_verdict(self) -> bool:
        return self.outcome in (Outcome.CHOSEN, Outcome.NONE)


OnAnswer = Callable[[Answer], None]


class Question(NamedTuple):
    """The input of a referee's task."""

    body: bytes
    tenant: str  # Tenants share no verdicts.
    user: str  # in whose queue and share it counts
    read: Callable[[object], Answer]  # interprets the result, which can be any JSON value


@dataclass(slots=True)
class Assignment:
    """The task for a question."""

    mailbox: str
    on_report: Callable[[ModelStatus], None]
    task: str = ""  # The link sets it, once the task exists.


class RefereeLink(Protocol):
    """The requests to the registry and to a referee's mailbox. Each can raise an Mq9Error."""

    async def find(self, role: Role) -> Incumbent | None:
        """Return the agent, unless it is offline."""

    async def ask(self, role: Role, question: Question, assignment: Assignment) -> Answer:
        """Give the agent a task, and wait for its end."""

    def withdraw(self, assignment: Assignment) -> None:
        """Cancel the task. If this fails, the task ends at its deadline."""

    async def last_progress_ms(self, mailbox: str) -> int:
        """Return the broker time of the agent's last progress on a task of any broker, or 0."""


@dataclass(slots=True, eq=False)
class _OpenQuestion:
    """A question that is queued, or has a task. Equal requests wait for the same one."""

    key: bytes
    question: Question
    waiting: list[OnAnswer]
    asked_s: float
    expires_s: float  # first in the queue, and then as a task
    runner: Runner | None = None  # None while it is queued
    assignment: Assignment | None = None
    report: ModelStatus | None = None  # the latest one of its task
    timer: Cancellable | None = None
    is_overdue: bool = False  # The referee was down at its last deadline.

    @property
    def has_working_model(self) -> bool:
        return self.report is not None and self.report.state is ModelState.UP

    def tell(self, answer: Answer) -> None:
        """Let the waiting requests continue."""
        waiting, self.waiting = self.waiting, []
        for on_answer in waiting:
            on_answer(answer)


@dataclass(slots=True)
class _SharedCall:
    """A request whose result serves all callers that arrive while it runs."""

    start: Callable[[], Coroutine[Any, None, object]]
    waiting: list[Callable[[Any], None]] = field(default_factory=list)
    runner: Runner | None = None

    def join(self, done: Callable[[Any], None]) -> None:
        self.waiting.append(done)
        if self.runner is None:
            self.runner = Runner(self.start(), self.finish)
            self.runner.resume()

    def finish(self, result: object) -> None:
        if self.runner is not None:
            self.runner.cancel()
        waiting, self.waiting, self.runner = self.waiting, [], None
        for done in waiting:
            done(result)


@holds(for_partitions="_open _running")
class Referee:
    """What one broker knows of one referee."""

    def __init__(self, role: Role, link: RefereeLink, clock: Clock, hooks: LoopHooks) -> None:
        self.role = role
        self.mailbox = ""  # of the latest incumbent
        self.late_verdicts = 0  # Those of a guard that came after it had counted as down.
        self._next_late_log_s = 0.0
        self._status: ModelStatus | None = None
        self._status_s = 0.0
        self._link = link
        self._clock = clock
        self._hooks = hooks
        self._lookup = _SharedCall(partial(link.find, role))
        self._progress = _SharedCall(lambda: link.last_progress_ms(self.mailbox))
        self._incumbent: Incumbent | None = None
        self._term = 0  # It counts the incumbents, and is a part of each key.
        self._open: dict[bytes, _OpenQuestion] = {}
        # Keys. Their questions may have ended.
        self._queue: RoundRobinQueue[bytes] = RoundRobinQueue()
        self._places = Shares(REFEREE_QUEUE_MAX)
        self._running = 0
        # Each verdict has the time of its expiry. The least recently used one comes first.
        self._verdicts: OrderedDict[bytes, tuple[Answer, float]] = OrderedDict()
        self._progress_ms = 0
        self._misses = 0  # The deadlines in a row at which it was down.
        self._is_closed = False

    @property
    def status(self) -> ModelStatus | None:
        """What the recent questions have shown, if there were any."""
        is_recent = self._clock.monotonic_s() < self._status_s + _STATUS_KEEP_S
        return self._status if is_recent else None

    def ask(self, question: Question, done: OnAnswer) -> None:
        """Call `done` once, now or later. After BUSY, the caller must not decide by itself."""
        if self._is_closed:
            done(Answer(Outcome.BUSY))
        else:
            self._lookup.join(partial(self._on_found, question, done))

    def look_up(self) -> None:
        """Update `status` by whether the agent is online. This asks it nothing."""
        if not self._is_closed:
            self._lookup.join(self._on_looked_up)

    def _on_looked_up(self, found: Incumbent | Mq9Error | None) -> None:
        if self._is_closed or isinstance(found, Mq9Error):
            return
        if found is not None and found != self._incumbent and not self._open:
            self._status = None  # The failures were those of an earlier run of the agent.
        self._set_incumbent(found)

    def _set_incumbent(self, found: Incumbent | None) -> None:
        if found != self._incumbent:
            self._incumbent, self._term, self._misses = found, self._term + 1, 0
            self._verdicts.clear()
        if found is None:
            self._set_status(ModelState.DOWN, _ERRORS[Outcome.OFFLINE])

    def close(self) -> None:
        """Give up the open questions. Their tasks expire."""
        self._is_closed = True
        self._lookup.finish(None)
        for each in list(self._open.values()):
            self._end(each, Answer(Outcome.BUSY))
        self._progress.finish(0)

    def _on_found(
        self, question: Question, done: OnAnswer, found: Incumbent | Mq9Error | None
    ) -> None:
        if self._is_closed or isinstance(found, Mq9Error):
            done(Answer(Outcome.BUSY))
            return
        self._set_incumbent(found)
        if found is None:
            done(Answer(Outcome.OFFLINE))
            return

        self.mailbox = found.mailbox
        if not self._open:  # Only an unanswered question shows that it is still down.
            self._on_healthy()
        scope = f"{self._term} {question.tenant} ".encode()
        key = blake2b(scope + question.body, digest_size=_KEY_BYTES).digest()
        known = self._open.get(key)
        if (verdict := self._cached(key)) is not None:
            done(verdict._replace(is_cached=True))
        elif self._misses >= JUDGE_MISSES_MAX:
            has_probe = any(not each.is_overdue for each in self._open.values())
            if known is None and not has_probe:
                self._start(self._add(key, question, []))
            done(Answer(Outcome.SLOW))
        elif known is not None and known.is_overdue and self._misses:
            done(Answer(Outcome.SLOW))
        elif known is not None:
            known.waiting.append(done)
        elif self._places.has_capacity(question.user):
            self._add(key, question, [done])
            self._queue.add(question.user, key)
            self._start_queued()
        else:
            done(Answer(Outcome.BUSY))

    def _cache(self, key: bytes, answer: Answer, keep_s: float) -> None:
        self._verdicts[key] = answer, self._clock.monotonic_s() + keep_s
        if len(self._verdicts) > JUDGE_VERDICTS_MAX:
            self._verdicts.popitem(last=False)

    def _cached(self, key: bytes) -> Answer | None:
        verdict, expires_s = self._verdicts.get(key, (None, 0.0))
        if verdict is None or self._clock.monotonic_s() >= expires_s:
            return None
        self._verdicts.move_to_end(key)
        return verdict

    # --- Tasks ------------------------------------------------------------------------------------

    def _add(self, key: bytes, question: Question, waiting: list[OnAnswer]) -> _OpenQuestion:
        now_s = self._clock.monotonic_s()
        added = _OpenQuestion(key, question, waiting, now_s, now_s + JUDGE_TASK_TTL_S)
        self._open[key] = added
        self._places.add(question.user)
        self._set_deadline(added)
        return added

    def _start_queued(self) -> None:
        while self._queue and self._running < JUDGE_QUESTIONS_MAX:
            queued = self._open.get(self._queue.take())
            if queued is not None and queued.runner is None:
                self._start(queued)

    def _start(self, asked: _OpenQuestion) -> None:
        self._running += 1
        asked.expires_s = self._clock.monotonic_s() + JUDGE_TASK_TTL_S
        deadline_s = self._clock.monotonic_s() + REFEREE_WORK_S_MAX
        asked.assignment = Assignment(self.mailbox, partial(self._on_report, asked, deadline_s))
        work = self._link.ask(self.role, asked.question, asked.assignment)
        asked.runner = Runner(work, partial(self._on_result, asked))
        asked.runner.resume()

    def _on_report(self, asked: _OpenQuestion, deadline_s: float, report: ModelStatus) -> None:
        asked.report = report
        self._set_status(report.state, report.last_error)
        if report.state is ModelState.DOWN:
            return
        self._progress_ms = self._clock.wall_ms()
        asked.expires_s = min(self._clock.monotonic_s() + JUDGE_TASK_TTL_S, deadline_s)
        if self.role.is_guard:
            self._on_healthy()

    def _on_result(self, asked: _OpenQuestion, result: Answer | Mq9Error) -> None:
        if isinstance(result, Mq9Error):
            log.debug("%s has not got a question: %s", self.role, result.code)
            can_pass = result.retryable or isinstance(result, CapacityError)
            state = ModelState.BUSY if can_pass else ModelState.DOWN
            self._set_status(state, f"it has not got a question: {result.code}")
            self._end(asked, Answer(Outcome.BUSY if can_pass else Outcome.FAILED))
            return
        if result.is_verdict:
            self._set_status(ModelState.UP)
            self._progress_ms = self._clock.wall_ms()
            self._cache(asked.key, result, JUDGE_VERDICT_KEEP_S)
            if self.role.is_guard and asked.is_overdue:
                self._on_late_verdict(asked)
        elif self._clock.monotonic_s() >= asked.expires_s:
            return  # The task has expired. The next deadline shows whether the referee is busy.
        elif asked.report is None and result.refusal is None:
            self._set_status(ModelState.DOWN, _ERRORS[result.outcome])
        elif asked.has_working_model and not self.role.is_guard:
            # The caller may be between two retries, and would otherwise begin the same wait again.
            self._cache(asked.key, result, _CONTENT_FAILURE_KEEP_S)
        if self.role.is_guard or not asked.is_overdue:
            self._on_healthy()
        self._end(asked, result)

    def _end(self, asked: _OpenQuestion, answer: Answer) -> None:
        del self._open[asked.key]
        self._places.add(asked.question.user, -1)
        if asked.timer is not None:
            asked.timer.cancel()
        if asked.runner is not None:
            asked.runner.cancel()
            assert asked.assignment is not None, "`_start` sets both"
            asked.assignment.on_report = ignore_result  # It refers to the question.
            self._running -= 1
            if self._queue and not self._is_closed:
                self._hooks.call_soon(self._start_queued)
        asked.tell(answer)

    # --- Busy or down -----------------------------------------------------------------------------

    def _set_deadline(self, asked: _OpenQuestion) -> None:
        on_deadline = partial(self._on_deadline, asked, self._clock.wall_ms())
        asked.timer = self._hooks.call_later(self.role.timeout_s, on_deadline)

    def _on_deadline(self, asked: _OpenQuestion, since_ms: int) -> None:
        if self._progress_ms > since_ms:
            self._on_progress(asked, since_ms, self._progress_ms)
        else:  # The referee may be working for other brokers.
            self._progress.join(partial(self._on_progress, asked, since_ms))

    def _on_progress(
        self, asked: _OpenQuestion, since_ms: int, progress_ms: int | Mq9Error
    ) -> None:
        """Decide about a question that has had no answer since `since_ms`."""
        if self._open.get(asked.key) is not asked:
            return
        # An error of a broker does not show that the referee is down.
        is_busy = isinstance(progress_ms, Mq9Error) or progress_ms > since_ms
        if asked.report is not None and asked.report.state is ModelState.DOWN:
            if not is_busy:
                self._set_status(ModelState.DOWN, asked.report.last_error)
        elif is_busy:
            self._set_status(ModelState.BUSY)
        else:
            self._set_status(ModelState.DOWN, _ERRORS[Outcome.SLOW])
        keeps_waiting = is_busy and self.role.is_guard
        if keeps_waiting:
            self._on_healthy()
        elif not asked.is_overdue and (not is_busy or self._misses >= JUDGE_MISSES_MAX):
            asked.is_overdue = True
            self._on_miss()

        answer = Answer(Outcome.BUSY if is_busy else Outcome.SLOW)
        is_abandoned = asked.runner is None and not keeps_waiting
        if is_abandoned or self._clock.monotonic_s() >= asked.expires_s:
            self._end(asked, answer)
            if asked.assignment is not None:
                self._link.withdraw(asked.assignment)
            return
        self._set_deadline(asked)  # A late verdict serves the next request.
        if not keeps_waiting:
            asked.tell(answer)

    def _set_status(self, state: ModelState, error: str = "") -> None:
        """Without a new error, the last one stays."""
        if not error and self._status is not None:
            error = self._status.last_error
        self._status_s = self._clock.monotonic_s()
        self._status = ModelStatus(state, " ".join(error[:_ERROR_CHARS_MAX].split()))

    def _on_late_verdict(self, asked: _OpenQuestion) -> None:
        self.late_verdicts += 1
        now_s = self._clock.monotonic_s()
        if now_s < self._next_late_log_s:
            return
        self._next_late_log_s = now_s + _LATE_LOG_INTERVAL_S
        log.warning(
            "a verdict of %s came too late, after %.1f s, so `guard-down` has decided instead "
            "(%d so far): raise --guard-timeout-s, which is %g",
            self.role,
            now_s - asked.asked_s,
            self.late_verdicts,
            self.role.timeout_s,
        )

    def _on_miss(self) -> None:
        self._misses += 1
        if self._misses == JUDGE_MISSES_MAX:
            log.warning("%s does not answer in time, and counts as down", self.role)

    def _on_healthy(self) -> None:
        if self._misses >= JUDGE_MISSES_MAX:
            log.info("requests wait for %s again", self.role)
        self._misses = 0
