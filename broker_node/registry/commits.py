"""The interface through which the registry stages its rows."""

import logging
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, Protocol

from broker_node.storage.commit import Settling
from broker_node.storage.interface import Batch
from mq9.errors import Mq9Error

log = logging.getLogger("mq9.registry")


class Commit(Settling, Protocol):
    """The group commit (storage/commit.py), or in a cluster the commit of one slot."""

    @property
    def batch(self) -> Batch: ...

    def then(self, done: Callable[..., None], *args: Any) -> None: ...

    def atomic(self) -> AbstractContextManager[None]: ...


# for an AGENT key; None if this broker does not lead its slot
CommitOf = Callable[[bytes], Commit | None]


def log_failure(failure: Mq9Error | None) -> None:
    """Log the error of a write that no client waits for. A later load repeats the write."""
    if failure is not None:
        # UNAVAILABLE is a normal change of leader, and the next leader repeats the write.
        level = logging.DEBUG if failure.code == "UNAVAILABLE" else logging.WARNING
        log.log(level, "the registry could not store a change: %s", failure.text)
