"""The Python client.

Applications import its names from `mq9`. ARCHITECTURE.md has its layers, and the path of a task.
"""

from importlib import import_module
from typing import Any, Final

# The published SDK defines these names in its module `mq9.client`.
_PUBLISHED: Final = ("Consumer", "Message", "Mq9Client", "Mq9Error", "Priority")


def __getattr__(name: str) -> Any:
    if name not in _PUBLISHED:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module("mq9"), name)
