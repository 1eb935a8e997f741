"""Lets a chat model choose one of several words, for the judge and the guard.

Strangers write what the model reads. So the instructions are the system message, the data is one
JSON value in the user message, and the model gets no tools.

If the probe gets the status 400, 413 or 422, requests omit `temperature`, or else
`response_format`, or else both. If only one text gets these statuses, its last try has neither.

A request times out after three timeouts of the broker plus the silence that chat_task.py permits,
at most 30 seconds, and each further try gets three times as long. So a lost request is repeated
soon, and a long queue in the service still drains. A timeout counts against a text only if a later
request has overtaken it. Otherwise, it may only have waited in this queue.
"""

import logging
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import msgspec

from mq9.client.tasks.status import TaskFailed
from mq9.common.base.backoff import pause_after
from mq9.common.base.clock import SystemClock
from mq9.common.config.limits import (
    JUDGE_REPLY_BYTES_MAX,
    JUDGE_TASK_TTL_S,
    REFEREE_RATE_LIMIT_S_MAX,
    REFEREE_WORK_S_MAX,
)
from mq9.common.net.model_health import Cause, ServiceError, ServiceHealth
from mq9.common.net.model_service import ModelService
from mq9.integrations.chat_replies import FILTERED, text_of, verdict_in

QUICK_SHARE: Final = 1 / 3  # of the timeout: a quicker task costs no probe and no report

_FIRST_REPLY_S: Final = 9  # for a model of unknown speed, but at most three timeouts
_TRIES_MAX: Final = 3  # for content on which the model fails
_TRANSIENT_TRIES_MAX: Final = 2  # Each has several attempts, or lasts until its timeout.
_TIMEOUT_GROWTH: Final = 3
_PAUSE_FIRST_S: Final = 0.1
_PAUSE_S_MAX: Final = 2.0
# Some models have no temperature, and some services no structured output. The best comes first.
_OPTION_SETS: Final = (
    ("temperature", "response_format"),
    ("response_format",),
    ("temperature",),
    (),
)


class Prompt(NamedTuple):
    """A question whose answer is `field` of a JSON object."""

    instructions: str
    data: object
    field: str
    words: Sequence[str]  # Only structured output keeps the answer among them.
    read: Callable[[object], str]  # turns the field into the result, or raises ServiceError
    objection: str = ""  # the result for content on which the model fails; empty: there is none


@dataclass(frozen=True, slots=True)
class Patience:
    """How long the prompts of one task are tried."""

    timeout_s: float  # The broker expects progress within this time.
    outage_s: float = 0  # A shorter outage is no failure.
    reading_s: float = 0  # A long text can keep the service silent for this much longer.
    awaits_slow_model: bool = False
    ended: threading.Event = field(default_factory=threading.Event)  # Nobody needs the results.

    def grace_s(self, reply_s: float | None) -> float:
        """Return the silence that counts as progress. The model's latest reply took `reply_s`."""
        return min(self.reading_s + self._thinking_s(reply_s), JUDGE_TASK_TTL_S)

    def _thinking_s(self, reply_s: float | None) -> float:
        if not self.awaits_slow_model:
            return 0
        if reply_s is None:
            return max(0, min(2 * self.timeout_s, _FIRST_REPLY_S - self.timeout_s))
        is_slow = reply_s > self.timeout_s * QUICK_SHARE
        return 2 * reply_s if is_slow else 0


class ChatModel:
    """A model behind an OpenAI-compatible endpoint. Thread-safe."""

    probe: Prompt  # The judge or the guard sets it: its own question, about a harmless text.

    def __init__(
        self, endpoint: str, model: str, key: str, log: logging.Logger, concurrency: int = 16
    ) -> None:
        """`endpoint` is the URL up to /v1. Raises ValueError if it is no HTTP URL.

        `concurrency` limits the prompts in progress, apart from probes.
        """
        self.clock = SystemClock()
        self.health = ServiceHealth(self._send_probe, REFEREE_RATE_LIMIT_S_MAX, self.clock)
        self._service = ModelService(endpoint, "/chat/completions", key, self.clock, self.health)
        self._model = model
        self._log = log
        self._places = threading.Semaphore(concurrency)
        self._options: tuple[str, ...] = _OPTION_SETS[0]

    def choose(self, prompt: Prompt, patience: Patience) -> str:
        """Return the result. Raises TaskFailed, since a retry of the task would be too late."""
        with self._places:
            return self._choose(prompt, patience)

    def _choose(self, prompt: Prompt, patience: Patience) -> str:
        grace_s = patience.grace_s(self.health.reply_s)
        timeout_s = min(_TIMEOUT_GROWTH * patience.timeout_s + grace_s, JUDGE_TASK_TTL_S)
        began_s = self.clock.monotonic_s()
        failures = content_failures = 0
        is_plain = False
        while not patience.ended.is_set():
            started_s = self.clock.monotonic_s()
            try:
                return self._ask(prompt, () if is_plain else self._options, timeout_s)
            except ServiceError as raised:
                failure = raised
            if failure.code == FILTERED:  # The service names the cause itself.
                return self._give_up(prompt, failure, Cause.CONTENT)
            if patience.ended.is_set():
                break

            cause = self._cause_of(failure, started_s, began_s)
            failures += 1
            content_failures = content_failures + 1 if cause is Cause.CONTENT else 0
            tries_max = _TRANSIENT_TRIES_MAX if failure.is_transient else _TRIES_MAX
            is_outage = cause is Cause.DOWN and self.health.outage_s >= patience.outage_s
            if is_outage or content_failures >= tries_max:
                return self._give_up(prompt, failure, cause)
            # A service can also reject its model's output for one text, because of the schema.
            is_plain = failure.is_rejection and content_failures == tries_max - 1
            if failure.is_timeout:
                timeout_s = min(_TIMEOUT_GROWTH * timeout_s, REFEREE_WORK_S_MAX)
            pause_s = pause_after(failures, _PAUSE_FIRST_S, _PAUSE_S_MAX)
            if cause is Cause.BUSY:
                pause_s += min(failure.retry_after_s, REFEREE_RATE_LIMIT_S_MAX)
            patience.ended.wait(pause_s)
        raise TaskFailed("the question has ended")

    def _cause_of(self, failure: ServiceError, started_s: float, began_s: float) -> Cause:
        """Return the cause for the try since `started_s`. The first try began at `began_s`."""
        # A request that no later one has overtaken may only have waited in the service's queue.
        was_queued = failure.is_timeout and self.health.served_s < started_s
        # A limit on the tokens of a minute lets the short probe pass before a long text.
        is_recent = self.clock.monotonic_s() - began_s < REFEREE_RATE_LIMIT_S_MAX
        may_pass_later = was_queued or (failure.is_rate_limit and is_recent)
        cause = self.health.cause_of(failure, started_s, may_pause=is_recent)
        return Cause.BUSY if cause is Cause.CONTENT and may_pass_later else cause

    def _give_up(self, prompt: Prompt, failure: ServiceError, cause: Cause) -> str:
        reason = f"no verdict from {self._service.host}: {failure}"
        if cause is Cause.CONTENT:
            reason += "; it fails only on this text"
        self._log.warning("%s%s", reason, f": {failure.detail!r}" if failure.detail else "")
        if cause is Cause.CONTENT and prompt.objection:
            return prompt.objection
        raise TaskFailed(reason)

    def _send_probe(self) -> None:
        """Ask the harmless question. Only it changes the options, so that no sender can."""
        for options in _OPTION_SETS[_OPTION_SETS.index(self._options) :]:
            try:
                self._ask(self.probe, options, JUDGE_TASK_TTL_S)
            except ServiceError as failure:
                if not (failure.is_rejection and options):
                    raise
            else:
                self._options = options
                return

    def _ask(self, prompt: Prompt, options: Sequence[str], timeout_s: float) -> str:
        data = msgspec.json.encode(prompt.data).decode()
        messages = [
            {"role": "system", "content": prompt.instructions},
            {"role": "user", "content": data},
        ]
        values = {"temperature": 0, "response_format": _response_format(prompt)}
        body = {"model": self._model, "messages": messages, **{key: values[key] for key in options}}

        def read(reply: bytes) -> str:
            return prompt.read(verdict_in(text_of(reply), prompt.field, data, prompt.objection))

        is_probe = prompt is self.probe
        return self._service.post(body, read, timeout_s, JUDGE_REPLY_BYTES_MAX, is_probe=is_probe)


def _response_format(prompt: Prompt) -> dict[str, object]:
    """Return the option that leaves the model only the valid answers."""
    schema = {
        "type": "object",
        "properties": {prompt.field: {"type": "string", "enum": prompt.words}},
        "required": [prompt.field],
        "additionalProperties": False,
    }
    output = {"name": "verdict", "strict": True, "schema": schema}
    return {"type": "json_schema", "json_schema": output}
