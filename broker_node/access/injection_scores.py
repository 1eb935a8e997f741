"""Lets requests wait until a thread has computed the score for prompt injection of their texts.

The requests of a user continue in the order in which they came, and users take turns. If a user has too many, its oldest one
continues without a score. So the model never rejects a message, and never changes the order of messages.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING

from broker_node.base.holdings import holds
from broker_node.registry.worker import Worker
from mq9.errors import Mq9Error, NotLoaded, error
from mq9.limits import INJECTION_WAITING_MAX
from mq9.shares import Shares

if TYPE_CHECKING:
    from broker_node.access.injection import InjectionModel

log = logging.getLogger("mq9.policy")

# by text: whether it looks like an injection. A text is missing if the model has not read it
Verdicts = dict[str, bool]


@dataclass(slots=True, eq=False)
class _Job:
    """The texts of one request."""

    user: str
    texts: list[str]
    resume: Callable[[Mq9Error | None], None]
    verdicts: Verdicts = field(default_factory=dict)


@holds(for_requests="_jobs _waiting")
class InjectionScores:
    """All methods run on the event loop, except `_score`. The model is loaded with the first text."""

    def __init__(self, call_soon_threadsafe: Callable[[Callable[[], None]], object]) -> None:
        self._call_soon = call_soon_threadsafe
        self._worker: Worker[tuple[_Job, str]] = Worker(
            "mq9-policy", self._score, self._skip, group_max=1
        )
        self._model: InjectionModel | None = None
        self._is_failing = False
        self._jobs: dict[str, deque[_Job]] = {}  # by user; the next turn is first
        self._waiting = Shares(INJECTION_WAITING_MAX)
        self._is_busy = False
        self._resumed: _Job | None = None

    def verdicts(self, user: str, texts: list[str]) -> Verdicts:
        """The verdicts for the request that is being processed. The first time, it raises NotLoaded: the broker then processes
        the request again when they are known."""
        job = self._resumed
        if job is not None and job.user == user and job.texts == texts:
            return job.verdicts
        raise NotLoaded(lambda resume, _account: self._add(_Job(user, texts, resume)))

    def _add(self, job: _Job) -> None:
        has_room = self._waiting.has_room(job.user)
        self._jobs.setdefault(job.user, deque()).append(job)
        self._waiting.add(job.user)
        if not has_room:
            self._resume_oldest(job.user, None)
        self._submit()

    def _submit(self) -> None:
        """Give the thread the next text: only one, so that a request with many texts does not delay other users."""
        while self._jobs and not self._is_busy:
            user = next(iter(self._jobs))
            jobs = self._jobs[user] = self._jobs.pop(user)
            text = next(
                (each for each in jobs[0].texts if each and each not in jobs[0].verdicts), None
            )
            if text is None:
                self._resume_oldest(user, None)
            else:
                self._is_busy = True
                self._worker.submit((jobs[0], text))

    def _on_scored(self, job: _Job, text: str, verdict: bool | None) -> None:
        self._is_busy = False
        if verdict is not None:
            job.verdicts[text] = verdict
        elif job.user in self._jobs and self._jobs[job.user][0] is job:
            self._resume_oldest(job.user, None)
        self._submit()

    def _resume_oldest(self, user: str, failure: Mq9Error | None) -> None:
        job = self._jobs[user].popleft()
        if not self._jobs[user]:
            del self._jobs[user]
        self._waiting.add(user, -1)
        outer, self._resumed = self._resumed, job
        try:
            job.resume(failure)
        finally:
            self._resumed = outer

    def _score(self, items: list[tuple[_Job, str]]) -> None:
        from broker_node.access.injection import THRESHOLD, InjectionModel  # noqa: PLC0415  # numpy takes 0.1 s and 40 MB
        from broker_node.registry.embedding import EmbeddingFailed  # noqa: PLC0415  # see above

        [(job, text)] = items
        self._model = self._model or InjectionModel()
        try:
            verdict = self._model.score(text) >= THRESHOLD
        except EmbeddingFailed as failure:
            if not self._is_failing:
                log.warning("messages get no score for prompt injection: %s", failure)
            self._is_failing = True
            self._skip(items)
        else:
            self._is_failing = False
            self._call_soon(partial(self._on_scored, job, text, verdict))

    def _skip(self, items: list[tuple[_Job, str]]) -> None:
        for job, text in items:
            self._call_soon(partial(self._on_scored, job, text, None))

    def close(self) -> None:
        """Reject the waiting requests, and end the thread."""
        while self._jobs:
            self._resume_oldest(
                next(iter(self._jobs)), error("UNAVAILABLE", reason="the broker is stopping")
            )
        self._worker.close()
        if self._model is not None:
            self._model.close()
