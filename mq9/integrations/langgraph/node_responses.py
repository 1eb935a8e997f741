"""Decides which model responses a node gets again when it runs again.

A node that raises an exception gets new responses, because it may have failed to parse one. So the
key of a response has a *generation*: the number of such failures before its call. But a response
that precedes a question stays, because a person has decided about it.

If a failed node has responses both before and after a question, a row with `ref` 5 lists the kept
ones.
"""

from collections import Counter
from dataclasses import dataclass
from typing import Any, Final, Self

from langgraph.errors import GraphBubbleUp, GraphInterrupt

from mq9 import RetryLater
from mq9.adapters import FAILED_NODE
from mq9.errors import Mq9Error
from mq9.integrations.durable.agent_run import AgentRun
from mq9.integrations.langgraph.questions import is_caused_by_answer

_KEPT: Final = 5  # `ref` of the rows with a node, and the generations of its kept responses


@dataclass(eq=False)
class Response:
    """The response to one model call of a node.

    Each question behind `position` in the journal follows it. A `value` of None is not there yet.
    """

    node: str
    generation: int
    position: int = 0
    prompt: str = ""
    value: Any = None

    @property
    def scope(self) -> str:
        return f"{self.node} {self.generation}"


def is_question(error: BaseException) -> bool:
    """Whether a question follows. After an unusable answer, the caller gets the same one again."""
    return isinstance(error, GraphInterrupt) or is_caused_by_answer(error)


class NodeResponses:
    """The responses of all nodes in one run of a graph. A tool that a node calls counts as one."""

    def __init__(self, run: AgentRun, failures: list[str], kept: list[Any]) -> None:
        self._run, self._steps = run, run.steps
        self._failures = Counter(failures)  # by node
        self._kept: dict[str, list[int]] = dict(kept)  # by node: for its first calls
        self._current: dict[str, list[Response]] = {}  # by running node, in the order of its calls
        # By node. A run gets each stored outcome only once, but can enter a node several times.
        self._reusable: dict[str, list[Response]] = {}

    @classmethod
    async def open(cls, run: AgentRun) -> Self:
        return cls(
            run, await run.steps.checkpoints(FAILED_NODE), await run.steps.checkpoints(_KEPT)
        )

    def begin(self, node: str) -> Response:
        """Add the next call of a node."""
        earlier, kept = self._current.setdefault(node, []), self._kept.get(node, [])
        generation = kept[len(earlier)] if len(earlier) < len(kept) else self._failures[node]
        earlier.append(response := Response(node, generation))
        return response

    def scope_of(self, node: str) -> str:
        """Return the scope of the node's new responses."""
        return Response(node, self._failures[node]).scope

    def reuse(self, response: Response) -> bool:
        """Fill in what the node has already got for this call in this run, if anything."""
        reusable = self._reusable.get(response.node)
        if not reusable:
            return False
        earlier = next((each for each in reusable if each.prompt == response.prompt), reusable[0])
        if earlier.prompt != response.prompt:
            self._steps.notify_of_position("model")
        reusable.remove(earlier)
        response.position, response.value = earlier.position, earlier.value
        return True

    def on_finished(self, node: str) -> None:
        self._current.pop(node, None)
        self._reusable.pop(node, None)

    def on_interrupted(self, node: str) -> None:
        self._keep_for_this_run(node, self._current.pop(node, []))

    def _is_own_failure(self, error: BaseException) -> bool:
        """Whether the code of a node has failed, perhaps because of what its calls returned."""
        is_failure = isinstance(error, Exception) and not isinstance(
            error, GraphBubbleUp | RetryLater | Mq9Error
        )
        return is_failure and not (is_question(error) or self._run.failures.is_of_call(error))

    def on_raised(self, node: str, error: BaseException) -> None:
        """Decide which responses the node gets again. Any thread can call this."""
        if is_question(error):
            self.on_interrupted(node)
            return
        for ref, value in self._on_failed(node, blames_responses=self._is_own_failure(error)):
            self._steps.store_later(self._steps.add_checkpoint(ref, value))

    def _on_failed(self, node: str, *, blames_responses: bool) -> list[tuple[int, Any]]:
        """Keep the responses that precede a question. Returns the checkpoints to store."""
        responses = self._current.pop(node, [])
        if not responses:
            return []
        question = self._steps.last_question_position()
        preceding = [
            each for each in responses if each.value is not None and each.position < question
        ]
        self._keep_for_this_run(node, preceding)
        kept_count = responses.index(preceding[-1]) + 1 if preceding else 0
        if not blames_responses or kept_count == len(responses):
            return []

        self._failures[node] += 1
        if kept_count <= len(self._kept.get(node, [])):
            return [(FAILED_NODE, node)]
        self._kept[node] = [each.generation for each in responses[:kept_count]]
        return [(_KEPT, [node, self._kept[node]]), (FAILED_NODE, node)]

    def _keep_for_this_run(self, node: str, responses: list[Response]) -> None:
        stored = [each for each in responses if each.value is not None]
        if stored:
            self._reusable[node] = stored + self._reusable.get(node, [])
