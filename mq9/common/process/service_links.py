"""The variables that Kubernetes gives each container for the Services of its namespace.

Examples are MQ9_PORT=tcp://10.0.0.7:4222 for a Service named mq9, and MQ9_META_PORT for mq9-meta.

They are no settings. The other variables of Kubernetes have names that mq9 does not use.
"""

import os
from typing import Final

_SCHEMES: Final = ("tcp://", "udp://", "sctp://")


def is_service_link(name: str, value: str) -> bool:
    """Whether Kubernetes has set this variable, although it has the name of a setting."""
    return name.startswith("MQ9_") and name.endswith("_PORT") and value.startswith(_SCHEMES)


def remove_service_links() -> None:
    """Remove the service links from the environment.

    Call this before the command line reads its options from the environment.
    """
    for name in [name for name, value in os.environ.items() if is_service_link(name, value)]:
        del os.environ[name]
