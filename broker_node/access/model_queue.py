"""Lets requests wait until a thread has read their texts with the model of the content policy.

The model answers two questions: whether a text looks like a prompt injection, and which topics a
payload is about. The requests of a user continue in the order in which they came, and users
alternate after each short step. If a user has too much waiting, its oldest request continues
without a verdict, and its line decides what happens to it.
"""

import logging
from collections import OrderedDict, deque
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial
from itertools import zip_longest
from typing import TYPE_CHECKING, Final, NamedTuple

from broker_node.base.holdings import holds
from broker_node.policy.checks import INJECTION, PARTIAL, Checks
from broker_node.policy.examples import Examples
from broker_node.registry.worker import Worker
from mq9.common.base.shares import Shares
from mq9.common.config.limits import INJECTION_WAITING_MAX, MODEL_QUEUE_BYTES_MAX
from mq9.errors import Mq9Error, NotLoaded, error
from mq9.policy.readers import Reader

if TYPE_CHECKING:
    from broker_node.access.injection import InjectionModel
    from broker_node.access.topics import TopicModel
    from broker_node.registry.multilingual import LocalModel

log = logging.getLogger("mq9.policy")

# What a request counts in the queue.
_REQUEST_BYTES_MIN: Final = 8 * 1024
_INJECTION_BYTES: Final = MODEL_QUEUE_BYTES_MAX // INJECTION_WAITING_MAX
# More than the texts of one request, also of a batch.
_RECENT_VERDICTS: Final = 4096


class InjectionQuestion(NamedTuple):
    """Does this text look like a prompt injection?"""

    text: str


class TopicQuestion(NamedTuple):
    """Which of these topics is the payload about?"""

    payload: bytes
    examples: Examples
    topics: tuple[str, ...]


Question = InjectionQuestion | TopicQuestion
# The kinds that the model has found. None: it has not read the text.
Verdict = frozenset[str] | None
_Steps = Generator[None, None, frozenset[str]]


@dataclass(slots=True, eq=False)
class _Job:
    """The questions of one request."""

    user: str
    questions: list[Question]
    resume: Callable[[Mq9Error | None], None]
    verdicts: list[Verdict] = field(default_factory=list)  # for the first questions
    steps: _Steps | None = None  # of the next question; only the thread uses them

    @property
    def size_bytes(self) -> int:
        if any(isinstance(each, InjectionQuestion) for each in self.questions):
            return max(_INJECTION_BYTES, self._payload_bytes)
        return max(_REQUEST_BYTES_MIN, self._payload_bytes)

    @property
    def _payload_bytes(self) -> int:
        return sum(len(each.payload) for each in self.questions if isinstance(each, TopicQuestion))


class _Reader:
    """The part that runs in the thread. It imports numpy late, which takes 0.1 s and 40 MB."""

    def __init__(self, search: Reader) -> None:
        self._search = search
        self._model: LocalModel | None = None

    def _local_model(self) -> LocalModel:
        from broker_node.registry.multilingual import LocalModel  # noqa: PLC0415  # see the class

        self._model = self._model or LocalModel()
        return self._model

    @cached_property
    def _injection(self) -> InjectionModel:
        from broker_node.access.injection import InjectionModel  # noqa: PLC0415  # see the class

        return InjectionModel(self._local_model())

    @cached_property
    def topics(self) -> TopicModel:
        from broker_node.access.topics import TopicModel  # noqa: PLC0415  # see the class

        return TopicModel(self._local_model(), self._search)

    def read(self, question: Question) -> _Steps:
        """Yield after each step, and return the verdict. Raises EmbeddingFailed."""
        from broker_node.access.injection import THRESHOLD  # noqa: PLC0415  # see the class

        if isinstance(question, InjectionQuestion):
            is_injection = self._injection.score(question.text) >= THRESHOLD
            return frozenset([INJECTION] if is_injection else [])
        found, is_complete = yield from self.topics.read(*question)
        return frozenset(found if is_complete else [*found, PARTIAL])

    def close(self) -> None:
        if self._model is not None:
            self._model.close()


@holds(for_requests="_jobs _waiting")
class ModelQueue:
    """All methods run on the event loop, except those below "In the thread"."""

    def __init__(
        self, call_soon_threadsafe: Callable[[Callable[[], None]], object], search: Reader
    ) -> None:
        self._call_soon = call_soon_threadsafe
        self._worker: Worker[_Job] = Worker(
            "mq9-policy", self._step, self._give_up, group_max=1, idle=self._prepare_examples
        )
        self._reader = _Reader(search)
        self._is_failing = False
        self._unprepared: Examples | None = None
        self._jobs: dict[str, deque[_Job]] = {}  # by user; in round-robin order
        self._waiting = Shares(MODEL_QUEUE_BYTES_MAX)
        self._is_busy = False
        # By the hash of their question. The broker processes a request again after each wait, also
        # for another broker, and it then asks its earlier questions again.
        self._recent: OrderedDict[int, Verdict] = OrderedDict()
        self._resumed_user: str | None = None  # whose request is being processed again

    @property
    def is_failing(self) -> bool:
        """Whether the latest attempt to use the model has failed."""
        return self._is_failing

    def prepare(self, checks: Checks | None) -> None:
        """Let the thread read the examples of a new document before a message needs them."""
        if checks is not None and checks.has_topics:
            self._unprepared = checks.examples
            self._worker.wake()

    def verdicts(self, user: str, questions: Sequence[Question]) -> dict[Question, Verdict]:
        """The verdicts for the request that is being processed.

        Raises NotLoaded if it must wait: the broker then processes it again. A request without
        questions waits too if it would overtake an earlier one of its user.
        """
        keys = {question: hash(question) for question in questions}
        if self._resumed_user == user:
            is_ready = all(key in self._recent for key in keys.values())
        else:  # a text that the model could not read gets a new chance
            is_known = all(self._recent.get(key) is not None for key in keys.values())
            is_ready = is_known and user not in self._jobs
        if not is_ready:
            raise NotLoaded(lambda resume, _account: self._add(_Job(user, list(keys), resume)))
        return {question: self._recent[key] for question, key in keys.items()}

    def _add(self, job: _Job) -> None:
        user = job.user
        jobs = self._jobs.setdefault(user, deque())
        if self._resumed_user == user:  # a request with further questions keeps its place
            jobs.appendleft(job)
        else:
            jobs.append(job)
        self._waiting.add(user, job.size_bytes)
        while len(self._jobs.get(user, ())) > 1 and not self._waiting.has_capacity(user, 0):
            self._resume_oldest(user, None)
        self._submit()

    def _submit(self) -> None:
        """Give the thread the next step: only one, so that a long text delays no other user."""
        while self._jobs and not self._is_busy:
            user = next(iter(self._jobs))
            jobs = self._jobs[user] = self._jobs.pop(user)
            if len(jobs[0].verdicts) == len(jobs[0].questions):
                self._resume_oldest(user, None)
            else:
                self._is_busy = True
                self._worker.submit(jobs[0])

    def _on_step(self, job: _Job, verdicts: list[Verdict]) -> None:
        self._is_busy = False
        job.verdicts += verdicts
        self._submit()

    def _resume_oldest(self, user: str, failure: Mq9Error | None) -> None:
        job = self._jobs[user].popleft()
        if not self._jobs[user]:
            del self._jobs[user]
        self._waiting.add(user, -job.size_bytes)
        self._remember(job)
        outer, self._resumed_user = self._resumed_user, user
        try:
            job.resume(failure)
        finally:
            self._resumed_user = outer

    def _remember(self, job: _Job) -> None:
        while len(self._recent) > _RECENT_VERDICTS:
            self._recent.popitem(last=False)
        for question, verdict in zip_longest(job.questions, job.verdicts):
            key = hash(question)
            earlier = self._recent.pop(key, None)
            self._recent[key] = earlier if verdict is None else verdict

    def close(self) -> None:
        """Reject the waiting requests, and end the thread."""
        while self._jobs:
            self._resume_oldest(
                next(iter(self._jobs)), error("UNAVAILABLE", reason="the broker is stopping")
            )
        self._worker.close()
        self._reader.close()

    # --- In the thread ----------------------------------------------------------------------------

    def _step(self, jobs: list[_Job]) -> None:
        from broker_node.registry.embedding import EmbeddingFailed  # noqa: PLC0415  # see _Reader

        [job] = jobs
        job.steps = job.steps or self._reader.read(job.questions[len(job.verdicts)])
        try:
            next(job.steps)
        except StopIteration as end:
            job.steps, self._is_failing = None, False
            self._call_soon(partial(self._on_step, job, [end.value]))
        except EmbeddingFailed as failure:
            self._warn(failure)
            self._give_up(jobs)
        else:
            self._call_soon(partial(self._on_step, job, []))

    def _give_up(self, jobs: list[_Job]) -> None:
        for job in jobs:
            unread: list[Verdict] = [None] * (len(job.questions) - len(job.verdicts))
            self._call_soon(partial(self._on_step, job, unread))

    def _prepare_examples(self) -> float | None:
        """One step while no request waits. Returns 0 if more follow."""
        from broker_node.registry.embedding import EmbeddingFailed  # noqa: PLC0415  # see _Reader

        examples = self._unprepared
        if examples is None:
            return None
        try:
            if self._reader.topics.prepare(examples) is None:
                return 0
        except EmbeddingFailed as failure:
            self._warn(failure)  # the next message tries again
        if self._unprepared is examples:
            self._unprepared = None
        return None

    def _warn(self, failure: Exception) -> None:
        if not self._is_failing:
            log.warning("messages get no score for topics or prompt injection: %s", failure)
        self._is_failing = True
