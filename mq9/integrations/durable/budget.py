"""The most that a task and its subtasks may use of language models.

The worker and the caller can each set a budget.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, Final

import msgspec

from mq9 import TaskFailed, Usage
from mq9.adapters import header
from mq9.errors import error

CALLS_HEADER: Final = "budget-model-calls"
TOKENS_HEADER: Final = "budget-tokens"
_SHARED_HEADER: Final = "budget-shared"
_DIGITS_MAX: Final = 15

_Limit = Annotated[int, msgspec.Meta(ge=0)] | None


@dataclass(frozen=True, kw_only=True)
class Budget:
    """The limits on the model calls and tokens of a task and its subtasks.

    None means no limit. The adapter checks the budget before each call, so the last call can exceed
    `tokens`.
    """

    model_calls: int | None = None
    tokens: int | None = None

    def __post_init__(self) -> None:
        for limit in (self.model_calls, self.tokens):
            if limit is not None and (type(limit) is not int or limit < 0):
                raise error(
                    "INVALID_REQUEST",
                    reason=f"a budget must be a whole number from 0; it is {limit!r:.60}",
                )

    def __bool__(self) -> bool:
        return self.model_calls is not None or self.tokens is not None

    @property
    def headers(self) -> dict[str, str]:
        """The budget as headers, for the option `headers` of `submit`."""
        limits = {CALLS_HEADER: self.model_calls, TOKENS_HEADER: self.tokens}
        return {name: str(limit) for name, limit in limits.items() if limit is not None}

    def within(self, headers: Mapping[str, str]) -> Budget:
        """The lower limits of this budget and of that in the headers of a task.

        Raises TaskFailed.
        """
        return self.lower(
            Budget(
                model_calls=_limit_in(headers, CALLS_HEADER),
                tokens=_limit_in(headers, TOKENS_HEADER),
            )
        )

    def lower(self, other: Budget) -> Budget:
        """Return a budget with the lower of each limit of this budget and `other`."""
        return Budget(
            model_calls=_lower(self.model_calls, other.model_calls),
            tokens=_lower(self.tokens, other.tokens),
        )

    def rest(self, used: Usage) -> Budget:
        """Return the budget that remains for a subtask after `used`."""
        return Budget(
            model_calls=None
            if self.model_calls is None
            else max(0, self.model_calls - used.model_calls),
            tokens=None if self.tokens is None else max(0, self.tokens - used.tokens),
        )

    def check(self, used: Usage, *, has_response: bool) -> None:
        """Raise TaskFailed unless the task may call a model once more.

        `used` includes this call.
        """
        if self.model_calls is not None and used.model_calls > self.model_calls:
            raise TaskFailed(f"the task has used its budget of {self.model_calls} model calls")
        if self.tokens is None:
            return
        if used.tokens >= self.tokens:
            raise TaskFailed(
                f"the task has used {used.tokens} tokens, and its budget is {self.tokens}"
            )
        if has_response and not used.tokens:
            raise TaskFailed(
                "the task has a budget of tokens, but its model reports none: turn on its usage for streams"
            )


def shared_headers(budgets: Mapping[int, Budget]) -> dict[str, str]:
    """Return the header that gives a subtask the budgets of its ancestors, by their depth."""
    limits = {depth: (each.model_calls, each.tokens) for depth, each in budgets.items() if each}
    return {_SHARED_HEADER: msgspec.json.encode(limits).decode()}


def shared_in(headers: Mapping[str, str]) -> dict[int, Budget]:
    """The inverse of `shared_headers`. Raises TaskFailed."""
    try:
        limits = msgspec.json.decode(
            header(headers, _SHARED_HEADER) or "{}", type=dict[int, tuple[_Limit, _Limit]]
        )
    except msgspec.DecodeError as failure:
        raise TaskFailed(f"the header {_SHARED_HEADER} is not valid: {failure}") from None
    return {
        depth: Budget(model_calls=calls, tokens=tokens) for depth, (calls, tokens) in limits.items()
    }


def _limit_in(headers: Mapping[str, str], name: str) -> int | None:
    text = header(headers, name)
    if text is None:
        return None
    if not text.strip().isdecimal() or len(text) > _DIGITS_MAX:
        raise TaskFailed(
            f"the header {name} must be a whole number, such as 5000; it is {text!r:.60}"
        )
    return int(text)


def _lower(one: int | None, other: int | None) -> int | None:
    return min((limit for limit in (one, other) if limit is not None), default=None)
