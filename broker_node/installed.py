"""The only list of protocols and optional features.

Each folder has a module `extension` with its class in `EXTENSION`.
"""

from importlib import import_module
from typing import Final

from broker_node.commands.table import with_rows
from broker_node.dispatch.broker import Broker
from broker_node.dispatch.extension import Extension

# They open and close in this order. JetStream is first, because the others can load the mailbox of
# a stream.
FOLDERS: Final = (
    "protocols.jetstream",
    "protocols.kafka",
    "protocols.mqtt",
    "protocols.amqp",
    "protocols.http",
    "features.schedules",
    "features.webhooks",
    "features.federation",
    "features.agent_protocols",
    "features.agent_protocols.nats_agents",
    "features.agent_protocols.a2a_mqtt",
)

EXTENSIONS: Final[list[type[Extension]]] = [
    import_module(f"broker_node.{each}.extension").EXTENSION for each in FOLDERS
]
COMMANDS: Final = with_rows(each.commands for each in EXTENSIONS)


class FullBroker(Broker):
    """The core with all extensions."""

    installed = EXTENSIONS
    commands = COMMANDS
