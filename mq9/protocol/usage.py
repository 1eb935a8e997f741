"""What calls of language models have used.

Steps report it, and the broker adds it up for each task and its subtasks.
"""

from typing import Annotated

import msgspec

from mq9.errors import error

# the sum of a whole tree then fits into 64 bits
_Amount = Annotated[int, msgspec.Meta(ge=0, lt=1 << 32)]


class Usage(msgspec.Struct, frozen=True, gc=False):
    """Calls of language models, and their tokens. It is false if there were none."""

    model_calls: int = 0
    input_tokens: int = 0
    output_tokens: int = 0

    @property
    def tokens(self) -> int:
        """Input and output together."""
        return self.input_tokens + self.output_tokens

    def __bool__(self) -> bool:
        return bool(self.model_calls or self.tokens)

    def __add__(self, other: Usage) -> Usage:
        return Usage(
            self.model_calls + other.model_calls,
            self.input_tokens + other.input_tokens,
            self.output_tokens + other.output_tokens,
        )

    def __sub__(self, other: Usage) -> Usage:
        return Usage(
            self.model_calls - other.model_calls,
            self.input_tokens - other.input_tokens,
            self.output_tokens - other.output_tokens,
        )


class StepUsage(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """`usage` of one step in a request."""

    model_calls: _Amount = 1
    input_tokens: _Amount = 0
    output_tokens: _Amount = 0

    def counted(self) -> Usage:
        return Usage(self.model_calls, self.input_tokens, self.output_tokens)


def checked_usage(input_tokens: object, output_tokens: object) -> Usage:
    """Return the usage of one model call. Raises INVALID_REQUEST for an invalid token count."""
    try:
        return msgspec.convert(
            {"input_tokens": input_tokens, "output_tokens": output_tokens}, StepUsage
        ).counted()
    except msgspec.ValidationError as failure:
        raise error(
            "INVALID_REQUEST", reason=f"a number of tokens is not valid: {failure}"
        ) from None
