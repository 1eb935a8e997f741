"""What a test says about the world of a function: answers, results of subtasks, and signals."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final, TypedDict

from mq9.client.data.times import Duration, seconds
from mq9.client.data.wire import check_options
from mq9.common.files.exact_json import LongFloat
from mq9.protocol.duration import milliseconds

_TYPES: Final[dict[str, tuple[type, ...]]] = {
    "boolean": (bool,),
    "integer": (int,),
    "number": (int, float, LongFloat),
    "string": (str,),
    "object": (dict,),
    "array": (list,),
}
NO_AGENT: Final = object()  # in `subtasks`: no agent fits this capability


class ScriptError(AssertionError):
    """The function needs something that the test has not given, or the test cannot end."""


class InOrder:
    """One value for each question or subtask with the same name, or several signals.

    An example is `InOrder(True, True, False)`.
    """

    def __init__(self, *values: Any) -> None:
        self.values = values


class After:
    """A value that comes late: `After(timedelta(days=2), True)`

    The time counts from the question, from the start of the subtask, or for a signal from the start
    of the task.
    """

    def __init__(self, duration: Duration, value: Any = True) -> None:
        self.delay_ms = milliseconds(seconds("the duration", duration))
        self.value = value


class AnswerBy:
    """An answer of a certain user: `AnswerBy("ana", True, groups=["finance"])`

    The function finds the user in `last_answer`, and the question's `approvers` must include the
    user or one of the groups. Any other answer comes from an approver without a name.
    """

    def __init__(
        self, user: str, value: Any = True, *, groups: Iterable[str] = (), on_behalf_of: str = ""
    ) -> None:
        self.user = user
        self.value = value
        self.groups = tuple(groups)
        self.on_behalf_of = on_behalf_of


class ScriptOptions(TypedDict, total=False):
    """Each value of `answers`, `subtasks` and `signals` can be an `After`, or an `InOrder`.

    answers     by the name of the question, or else by its text: a value, or a function that gets
                the question. Or one such function for all questions. `AnswerBy` names the user
    subtasks    by address: a result, a TaskFailed, or the function of a worker
    signals     by name. They have arrived when the task begins
    cancel_at   cancels the task when it has stored this step, or has begun this sleep, wait,
                question or subtask
    attempts    the task fails after so many exceptions; 1 by default
    """

    answers: Mapping[str, Any] | Callable[[Any], Any]
    subtasks: Mapping[str, Any]
    signals: Mapping[str, Any]
    cancel_at: str | None
    attempts: int


class Script:
    """Supplies the scripted values during one simulation, and counts which are used."""

    def __init__(self, options: ScriptOptions) -> None:
        check_options(options, ScriptOptions)
        self.cancel_at = options.get("cancel_at")
        self.attempts = options.get("attempts", 1)
        self._answers = options.get("answers", {})
        self._subtasks = options.get("subtasks", {})
        self._signals = options.get("signals", {})
        self._used: Counter[tuple[str, str]] = Counter()
        for option, given in (
            ("answers", self._answers),
            ("subtasks", self._subtasks),
            ("signals", self._signals),
        ):
            if not (isinstance(given, Mapping) or (option == "answers" and callable(given))):
                raise TypeError(
                    f"`{option}` must be a dict with a value for each name, and not {given!r:.60}"
                )

    def answer(self, name: str, question: Any) -> After:
        """Return the scripted answer to a question. `name` is empty if the question has none."""
        if callable(self._answers):
            return _timed(self._answers(question))
        keys = [each for each in (name, question) if each and isinstance(each, str)]
        key = next((each for each in keys if each in self._answers), None)
        if key is None:
            advice = (
                f"add answers={{{name!r}: ...}}"
                if name
                else "`answers` needs its exact text, or give the question a `name`"
            )
            raise ScriptError(f"the question {question!r} has no answer: {advice}")
        answer = self._next("answers", key, self._answers[key])
        return (
            After(answer.delay_ms / 1000, answer.value(question))
            if callable(answer.value)
            else answer
        )

    def subtask(self, address: str, payload: Any) -> After:
        """Return the script's entry for a subtask. Its value is a worker function or NO_AGENT."""
        if address not in self._subtasks:
            raise ScriptError(
                f"no agent takes the subtask {payload!r:.200}: add subtasks={{{address!r}: ...}}"
            )
        given = self._next("subtasks", address, self._subtasks[address])

        async def constant(_payload: Any) -> Any:
            if isinstance(given.value, Exception):
                raise given.value
            return given.value

        return (
            given
            if callable(given.value) or given.value is NO_AGENT
            else After(given.delay_ms / 1000, constant)
        )

    def signals(self) -> Iterator[tuple[str, After]]:
        """Yield the name and the timed value of each scripted signal."""
        for name, given in self._signals.items():
            for value in given.values if isinstance(given, InOrder) else (given,):
                yield name, _timed(value)

    def _next(self, option: str, key: str, given: Any) -> After:
        if not isinstance(given, InOrder):
            return _timed(given)
        self._used[option, key] += 1
        if (count := self._used[option, key]) > len(given.values):
            raise ScriptError(
                f"the function needs value {count} of {option}[{key!r}], which has only {len(given.values)}"
            )
        return _timed(given.values[count - 1])


def _timed(value: Any) -> After:
    return value if isinstance(value, After) else After(0, value)


def check_answer(question: Any, answer: Any, rules: Mapping[str, Any]) -> None:
    """Raise ScriptError for an answer that a broker refuses.

    `rules` is the field `ask` of the question.
    """
    if "choices" in rules and answer not in rules["choices"]:
        raise ScriptError(
            f"the answer {answer!r} to {question!r} is none of the choices {rules['choices']}"
        )
    if "type" in rules and type(answer) not in _TYPES[rules["type"]]:
        raise ScriptError(
            f"the answer {answer!r} to {question!r} does not have the type {rules['type']}"
        )


def check_approver(question: Any, answer: AnswerBy, rules: Mapping[str, Any]) -> None:
    """Raise ScriptError for a user whom a broker would not let answer."""
    names = {answer.user, *(f"group:{group}" for group in answer.groups)}
    if "approvers" in rules and names.isdisjoint(rules["approvers"]):
        raise ScriptError(
            f"{answer.user!r} is none of the approvers {rules['approvers']} of {question!r}"
        )


class Paused(ScriptError):
    """A replay does not match its journal."""
