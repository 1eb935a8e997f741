"""How a part of the broker reports that its work has ended. coroutines.py turns such a call into an `await`."""

from __future__ import annotations

from collections.abc import Callable

from mq9.errors import Mq9Error

# is called once, at once or later; with None after a success
Done = Callable[[Mq9Error | None], None]


def ignore_result(*_: object) -> None:
    """The callback of a caller that does not need the result."""
