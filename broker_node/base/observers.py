"""Lets code in the same process see each broker and each server, wherever it is built.

The tests use this to check that a broker keeps nothing of finished requests, or of clients that
have gone.
"""

from collections.abc import Callable
from typing import Final

# Each function gets a `Broker` that was built, or a `Server` that has started.
on_opened: Final[list[Callable[[object], None]]] = []
on_closed: Final[list[Callable[[object], None]]] = []  # each gets a `Broker` that has closed


def notify(observers: list[Callable[[object], None]], subject: object) -> None:
    """Call the functions of one of these lists."""
    for observer in observers:
        observer(subject)
