"""Runs the prompts of one task of the judge or a guard, and tells the broker of their progress.

The prompts block, so each has a thread. Meanwhile, the task's own thread probes a silent service,
and reports that it is alive. See docs/design/referees.md#busy-or-down.

After a third of the timeout without any reply, the agent sends a probe beside its request, so that
a text on which the model hangs does not look like an outage. A quick verdict costs neither a probe
nor a report.

A service with one slot answers no probe while it reads. So a guard reports progress during a
silence of one timeout for each 1,000 characters of its piece, at most 30 seconds. It also does so
for twice the time of the latest reply, if that took over a third of the timeout. A model that is
always slower than the timeout thus still checks each message.
"""

import threading
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import Final

from mq9.client.durable.sync_running_task import SyncRunningTask
from mq9.common.config.limits import GUARD_PIECES_AT_ONCE, JUDGE_TASK_TTL_S
from mq9.errors import Forbidden
from mq9.integrations.chat_model import QUICK_SHARE, ChatModel, Patience, Prompt
from mq9.protocol.model_status import TIMEOUT_HEADER, ModelReport, ModelState, ModelStatus

_CHECKS_PER_TIMEOUT: Final = 20
_REPLIES_PER_PROBE: Final = 4


class ChatTask:
    """The work for one task. Without a task, as in a benchmark, nothing is reported."""

    def __init__(self, model: ChatModel, task: SyncRunningTask | None, patience: Patience) -> None:
        self._model = model
        self._task = task
        self._patience = patience
        self._results: SimpleQueue[str | Exception] = SimpleQueue()
        self._started_s = self._reported_s = model.clock.monotonic_s()

    def run(self, prompts: Sequence[Prompt]) -> str:
        """Return the first objection, or else the last result. Raises TaskFailed."""
        waiting, result = deque(prompts), ""
        try:
            for _ in range(GUARD_PIECES_AT_ONCE):
                self._start_next(waiting)
            for prompt in prompts:
                result = self._next_result()
                if result == prompt.objection:
                    break
                self._start_next(waiting)
        finally:
            self._patience.ended.set()
            if self._model.health.failed_s >= self._started_s:
                self._report()
        return result

    def _start_next(self, waiting: deque[Prompt]) -> None:
        if waiting:  # A hung request must not keep the process from ending.
            threading.Thread(target=self._choose, args=(waiting.popleft(),), daemon=True).start()

    def _choose(self, prompt: Prompt) -> None:
        try:
            self._results.put(self._model.choose(prompt, self._patience))
        except Exception as failure:  # noqa: BLE001  the task's thread raises it
            self._results.put(failure)

    def _next_result(self) -> str:
        while True:
            self._check_progress()
            try:
                result = self._results.get(timeout=self._patience.timeout_s / _CHECKS_PER_TIMEOUT)
            except Empty:
                continue
            if isinstance(result, Exception):
                raise result
            return result

    def _check_progress(self) -> None:
        health, timeout_s = self._model.health, self._patience.timeout_s
        if self._model.clock.monotonic_s() - self._reported_s < timeout_s * QUICK_SHARE:
            return
        # Probes that come faster than a slow service answers them would fill its queue.
        usual_s = min(_REPLIES_PER_PROBE * (health.reply_s or 0), JUDGE_TASK_TTL_S)
        health.probe_silence(max(timeout_s, usual_s))
        if health.state is ModelState.DOWN:
            has_news = health.failed_s > self._reported_s
        else:
            may_be_reading = health.silence_s < self._patience.grace_s(health.reply_s)
            has_news = may_be_reading or health.alive_s > self._reported_s
        if has_news:
            self._report()

    def _report(self) -> None:
        """Send the status. This raises an error if the task has ended, which ends the work."""
        health = self._model.health
        self._reported_s = self._model.clock.monotonic_s()
        if self._task is None:
            return
        try:
            self._task.progress(ModelReport(health.status))
        except Forbidden:  # The content policy objects to the text of the error.
            with suppress(Forbidden):
                self._task.progress(ModelReport(ModelStatus(health.state)))


def stated_timeout_s(task: SyncRunningTask | None) -> float:
    """Return the broker's timeout, or 0: a task that release 0.9 has stored has none."""
    if task is None:
        return 0
    try:
        timeout_s = float(task.message.headers[TIMEOUT_HEADER])
    except KeyError, ValueError:
        return 0
    return timeout_s if 0 < timeout_s <= JUDGE_TASK_TTL_S else 0
