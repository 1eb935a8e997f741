"""Counts the model calls of one run of a task, and checks its budgets before each call.

Before each call, the worker claims its total with TASK.USAGE, and the leader of each ancestor adds
up the claims. Sending a total makes the request idempotent.
"""

import asyncio

from mq9 import RunningTask, TaskFailed, Usage
from mq9.adapters import KeyedSteps, SessionLink
from mq9.integrations.durable.budget import Budget, shared_headers, shared_in


class Meter:
    """Counts the model calls of one run.

    All agents of the run share the meter, so it also knows the calls inside a tool, which the
    broker gets only later.
    """

    def __init__(self, task: RunningTask, steps: KeyedSteps) -> None:
        self.has_response = False  # a model has answered, in this run or an earlier one
        self.run = object()  # names the run, and does not keep it alive
        self._steps = steps
        self._link = SessionLink(task.link) if task.id else None
        self._shared = shared_in(task.message.headers)
        # what the task has used besides `_billed`, at least; without the calls of subtasks
        self._earlier = Usage()
        self._billed = Usage()
        self._running_calls = 0
        self._lock = asyncio.Lock()

    async def begin_call(self, budget: Budget) -> None:
        """Check the budgets, and count a model call as running.

        Raises TaskFailed if a budget is used up. Otherwise, `end_call` must follow.
        """
        if not (budget or self._shared):
            self._running_calls += 1
            return
        async with self._lock:
            *ancestors, own = await self._claim(1)
            try:
                for index, used in enumerate(ancestors):
                    self._shared.get(index, Budget()).check(used, has_response=False)
                budget.check(own, has_response=self.has_response)
            except TaskFailed:
                await self._claim(0)
                raise
            self._running_calls += 1

    def end_call(self, billed: Usage) -> None:
        self._running_calls -= 1
        self._billed += billed

    async def headers_for_subtask(self, budget: Budget) -> dict[str, str] | None:
        """Return the budget headers for a subtask, or None if there is no budget.

        They contain the remaining budget, for any agent, and the budgets that adapters share with
        parallel subtasks.
        """
        if not (budget or self._shared):
            return None
        async with self._lock:
            *ancestors, own = await self._claim(0)
        return budget.rest(own).headers | shared_headers(self._shared | {len(ancestors): budget})

    async def _claim(self, more: int) -> list[Usage]:
        """Claim `more` calls, and return the usage of each ancestor's tree and then the task's.

        The usage includes the running calls and the claimed ones. If no claim can be made, the
        list has only the task's usage.
        """
        while True:
            calls = self._billed.model_calls + self._running_calls + more
            claimed = (
                await self._link.claim(self._earlier.model_calls + calls)
                if self._link is not None
                else None
            )
            if claimed is None:
                self._learn(await self._steps.usage())
                return [self._earlier + self._billed + Usage(self._running_calls + more)]
            (*ancestors, own), stored_calls = claimed
            known_calls = self._earlier.model_calls
            self._learn(Usage(stored_calls, own.input_tokens, own.output_tokens))
            if self._earlier.model_calls == known_calls:
                used = self._earlier + self._billed
                return [*ancestors, Usage(own.model_calls, used.input_tokens, used.output_tokens)]

    def _learn(self, stored: Usage) -> None:
        old, new = self._earlier, stored - self._billed
        self._earlier = Usage(
            max(old.model_calls, new.model_calls),
            max(old.input_tokens, new.input_tokens),
            max(old.output_tokens, new.output_tokens),
        )
