"""Attaches what the agent protocols share. Each protocol is an extension of its own, in a folder of this one."""

from __future__ import annotations

from typing import Final

from broker_node.broker import Broker
from broker_node.client import Client
from broker_node.extension import Extension
from broker_node.features.agent_protocols.deputy import Deputies


class AgentProtocolsExtension(Extension):
    """Ends the deputies of a client with its connection."""

    def __init__(self, broker: Broker) -> None:
        super().__init__(broker)
        self._deputies = broker.parts.add(Deputies())

    def on_client_closed(self, client: Client) -> None:
        self._deputies.close(client.id)

    def close(self) -> None:
        for client_id in list(self._deputies.of_client):
            self._deputies.close(client_id)


EXTENSION: Final = AgentProtocolsExtension
