"""Refuses what the function of a sealed task would send as plain text without saying so.

See docs/design/encryption.md#plain-text-from-a-sealed-task.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

from mq9.errors import Mq9Error

PLAIN_TEXT: Final = "a sealed task would send plain text: pass `seal_for`, or `plain=True` if the broker may read it"
PLAIN_TEXT_FOR_TASK: Final = (
    "a sealed task would send plain text to a task that is not sealed: "
    "use `with mq9.plain_text():` if the broker may read it"
)

# Inside the function of a sealed task: what makes the error for a reason.
plain_refusal: ContextVar[Callable[[str], Mq9Error] | None] = ContextVar(
    "plain_refusal", default=None
)


@contextmanager
def plain_text() -> Iterator[None]:
    """Let the client's calls in this block send plain text, although they belong to a sealed task.

    This is for calls without the option `plain`, such as a signal to a task that is not sealed.
    """
    token = plain_refusal.set(None)
    try:
        yield
    finally:
        plain_refusal.reset(token)


def lacks_choice(options: Mapping[str, object]) -> bool:
    """Whether these options say neither for whom to seal, nor that the message is plain."""
    return options.get("seal_for") is None and not options.get("plain")


def check_plain_call(options: Mapping[str, object]) -> None:
    """Raise an error if a sealed task makes this call of a client, and has not chosen."""
    if (refusal := plain_refusal.get()) is not None and lacks_choice(options):
        raise refusal(PLAIN_TEXT)


def check_plain_task() -> None:
    """Raise an error if a sealed task gives a value to a task that is not sealed."""
    if (refusal := plain_refusal.get()) is not None:
        raise refusal(PLAIN_TEXT_FOR_TASK)
