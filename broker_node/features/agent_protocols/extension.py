"""Attaches what the agent protocols share.

Each protocol is an extension of its own, in a folder of this one.
"""

from typing import Final

from broker_node.core import Broker, Client, Extension
from broker_node.features.agent_protocols.proxy import Proxies


class AgentProtocolsExtension(Extension):
    """Ends the proxies of a client with its connection."""

    def __init__(self, broker: Broker) -> None:
        super().__init__(broker)
        self._proxies = broker.parts.add(Proxies())

    def on_client_closed(self, client: Client) -> None:
        self._proxies.close(client.id)

    def close(self) -> None:
        for client_id in list(self._proxies.of_client):
            self._proxies.close(client_id)


EXTENSION: Final = AgentProtocolsExtension
