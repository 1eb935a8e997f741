"""Finds the cause of a failed request to a model: one rule for embeddings, judge and guard.

Services report the same problem in many ways, and different problems in the same way. So a probe
with a fixed harmless text decides. See docs/design/registry.md#model-services.

If the probe fails, and nothing else succeeds meanwhile, the service is down. If it fails while
other requests succeed, or meets a recent rate limit, the service is busy. If it works, the content
is the cause, unless other requests have outlasted the same overload.
"""

import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum, auto
from http import HTTPStatus
from math import inf
from typing import Final

from mq9.common.base.clock import Clock
from mq9.protocol.model_status import ModelState, ModelStatus

_OVERLOADED: Final = (HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.SERVICE_UNAVAILABLE)
_REJECTED: Final = (400, 413, 422)  # The names of these statuses depend on Python's version.


class Cause(Enum):
    """Why a request has failed."""

    DOWN = auto()
    BUSY = auto()
    CONTENT = auto()


class ServiceError(Exception):
    """A request has failed. The message has no text of the service, which can repeat the key."""

    status = 0  # 0: there was no complete response, or its content was useless
    code = ""  # `error.code` in the body
    detail = ""  # the beginning of the body, unless the key was refused
    retry_after_s = 0.0
    is_transient = False
    is_timeout = False

    @property
    def is_overload(self) -> bool:
        """Whether the service asks for patience. OpenAI also reports an empty account as 429."""
        return self.status in _OVERLOADED and self.code != "insufficient_quota"

    @property
    def is_rate_limit(self) -> bool:
        """Whether the overload shows a running service. A proxy without one also replies 503."""
        return self.is_overload and self.status == HTTPStatus.TOO_MANY_REQUESTS

    @property
    def is_rejection(self) -> bool:
        """Whether the service refuses this body, so that another one may succeed."""
        return self.status in _REJECTED


@dataclass(slots=True)
class _Probe:
    started_s: float
    has_ended: bool = False


class ServiceHealth:
    """What the requests to one service have shown. Thread-safe. All times are monotonic."""

    def __init__(self, probe: Callable[[], object], throttled_s_max: float, clock: Clock) -> None:
        """`probe` sends the harmless text through the `ModelService` that reports to this object.

        A rate limit that lets nothing pass for `throttled_s_max` counts as an outage.
        """
        self.state = ModelState.UP
        self.last_error = ""
        self.failed_s = -inf  # the time of this error
        self.answered_s = -inf  # the latest success
        self.served_s = -inf  # the start of the newest request that has succeeded
        self.reply_s: float | None = None  # how long this request took
        self._send_probe = probe
        self._throttled_s_max = throttled_s_max
        self._clock = clock
        self._changed = threading.Condition()
        self._probe = _Probe(-inf, has_ended=True)
        self._reacted_s = -inf  # the latest success, or error that the content can have caused
        self._asked_s = -inf  # the first attempt after that
        self._relieved_s = -inf  # the latest success of a request that an overload had delayed
        self._failing_since_s = inf
        self._throttled_since_s = self._throttled_until_s = -inf

    @property
    def status(self) -> ModelStatus:
        return ModelStatus(self.state, self.last_error)

    @property
    def alive_s(self) -> float:
        """When the service last showed that it is not down."""
        return self._clock.monotonic_s() if self._is_throttled else self._reacted_s

    @property
    def silence_s(self) -> float:
        """For how long the service has owed a reply, provided that a request is open."""
        return self._clock.monotonic_s() - max(self._reacted_s, self._asked_s)

    @property
    def outage_s(self) -> float:
        """The time since the failure that has shown the current outage."""
        return max(0.0, self._clock.monotonic_s() - self._failing_since_s)

    @property
    def _is_throttled(self) -> bool:
        end_s = max(self._clock.monotonic_s(), self._throttled_until_s)
        return end_s < self._throttled_since_s + self._throttled_s_max

    def on_attempt(self) -> float:
        """Record the start of an attempt, and return its time."""
        with self._changed:
            now_s = self._clock.monotonic_s()
            if self._asked_s <= self._reacted_s:
                self._asked_s = now_s
            return now_s

    def on_success(self, started_s: float, *, was_delayed: bool) -> None:
        """Record a useful reply. `was_delayed` says that an earlier attempt met an overload."""
        with self._changed:
            self.state = ModelState.UP
            self.answered_s = self._reacted_s = self._clock.monotonic_s()
            if started_s >= self.served_s:
                self.served_s, self.reply_s = started_s, self.answered_s - started_s
            self._failing_since_s = inf
            self._throttled_since_s = self._throttled_until_s = -inf
            if was_delayed:
                self._relieved_s = self.answered_s
            self._changed.notify_all()

    def on_failure(self, failure: ServiceError) -> None:
        """Record a failed attempt."""
        with self._changed:
            now_s = self._clock.monotonic_s()
            self.last_error, self.failed_s = str(failure), now_s
            if self.state is not ModelState.DOWN:  # An earlier failure can be due to its content.
                self._failing_since_s = now_s
            if failure.is_rate_limit:
                self._on_rate_limit(now_s, failure.retry_after_s)
                return
            self._throttled_since_s = self._throttled_until_s = -inf
            has_reacted = not (failure.is_timeout or failure.is_overload)
            if has_reacted and self.state is not ModelState.DOWN:
                self._reacted_s = now_s

    def _on_rate_limit(self, now_s: float, retry_after_s: float) -> None:
        is_new_limit = now_s > self._throttled_until_s + self._throttled_s_max
        if is_new_limit:
            self._throttled_since_s = now_s
        self._throttled_until_s = now_s + retry_after_s
        if self._is_throttled:
            self.state = ModelState.BUSY

    def cause_of(self, failure: ServiceError, started_s: float, *, may_pause: bool = True) -> Cause:
        """Return why the request that began at `started_s` has failed. This waits for a probe.

        Without `may_pause`, the caller has obeyed `Retry-After` for so long that it proves nothing.
        """
        with self._changed:
            if may_pause and failure.retry_after_s and self._is_throttled:
                return Cause.BUSY  # A probe would ignore the pause that the service asks for.
            # Requests that fail together share a probe, and any newer request can replace it.
            served_s = self.served_s
            probe = self._probe if self._is_probing else self._start_probe()

            def works() -> bool:
                return self.served_s > served_s and self.served_s >= probe.started_s

            self._changed.wait_for(lambda: probe.has_ended or works())
            if self.state is ModelState.DOWN:
                return Cause.DOWN
            others_waited_too = failure.is_overload and self._relieved_s >= started_s
            if self.served_s < probe.started_s or others_waited_too:
                return Cause.BUSY
            return Cause.CONTENT

    def probe_silence(self, timeout_s: float) -> None:
        """Start a probe beside a request that may hang, unless an earlier probe can still reply."""
        with self._changed:
            silent_s = self._clock.monotonic_s() - max(self._probe.started_s, self.alive_s)
            if silent_s >= (timeout_s if self._is_probing else timeout_s / 3):
                self._start_probe()

    @property
    def _is_probing(self) -> bool:
        """Whether a probe runs that no newer request has overtaken."""
        return not self._probe.has_ended and self.served_s <= self._probe.started_s

    def _start_probe(self) -> _Probe:
        probe = self._probe = _Probe(self._clock.monotonic_s())
        threading.Thread(target=self._run, args=(probe,), name="mq9-probe", daemon=True).start()
        return probe

    def _run(self, probe: _Probe) -> None:
        has_failed = True
        try:
            with suppress(ServiceError):  # `on_failure` has recorded it.
                self._send_probe()
                has_failed = False
        finally:
            with self._changed:
                makes_progress = self.answered_s > probe.started_s or self._is_throttled
                if has_failed and not makes_progress:
                    self.state = ModelState.DOWN
                probe.has_ended = True
                self._changed.notify_all()
