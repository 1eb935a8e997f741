"""The Python client.

Applications import its names from `mq9`. ARCHITECTURE.md has its layers, and the path of a task.
"""

from importlib import import_module
from typing import Any, Final

from mq9.common.base.module_aliases import install_aliases

# The published SDK defines these names in its module `mq9.client`.
_PUBLISHED: Final = ("Consumer", "Message", "Mq9Client", "Mq9Error", "Priority")
_older_module: Final = install_aliases(__name__)


def __getattr__(name: str) -> Any:
    return getattr(import_module("mq9"), name) if name in _PUBLISHED else _older_module(name)
