"""What a worker says when it returns messages without a failed attempt."""

from typing import NamedTuple


class Release(NamedTuple):
    """The reason of an ACK with the outcome `release`."""

    reason: str
    is_raised: bool | None  # It has the text of an exception. None if the worker has not said it.
