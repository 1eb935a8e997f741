"""The callback with which a part of the broker reports that its work has ended.

coroutines.py turns such a callback into an `await`.
"""

from collections.abc import Callable

from mq9.errors import Mq9Error

# It is called once, immediately or later, with the error, or with None after a success.
Done = Callable[[Mq9Error | None], None]


def ignore_result(*_: object) -> None:
    """Do nothing. This is the callback of a caller that does not need the result."""
