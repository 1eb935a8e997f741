"""The status of a model service, as monitoring shows it, and as a referee reports it."""

from enum import StrEnum
from typing import Final

import msgspec

# In a referee's task: the seconds without progress after which the referee counts as down.
TIMEOUT_HEADER: Final = "referee-timeout"


class ModelState(StrEnum):
    """Whether a model service works."""

    UP = "up"
    BUSY = "busy"
    DOWN = "down"


class ModelStatus(msgspec.Struct, frozen=True):
    """Monitoring needs no login, so `last_error` has no text of a message or of the service."""

    state: ModelState = ModelState.UP
    last_error: str = ""


class ModelReport(msgspec.Struct, frozen=True):
    """An event of a referee's task. Unless the service is down, it counts as progress."""

    model_service: ModelStatus
