"""Accepts MQTT clients: selects the layers of each socket, and owns what conversations share.

The layers are TLS and WebSocket, both optional, and then connection.py. The `ConnectionManager` has
these connections together with those of NATS clients, so that both have the same limits.
"""

import asyncio
import ssl
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from broker_node.core import Port
from broker_node.core.listeners import Connection, ConnectionManager, TlsFirst, over_websocket
from broker_node.protocols.mqtt.connection import MqttConnection
from broker_node.protocols.mqtt.conversation import Hub
from broker_node.protocols.mqtt.sessions.sessions import MqttSessions
from mq9.common.config.limits import MQTT_CONNECT_BYTES_MAX, MQTT_LOGIN_S

if TYPE_CHECKING:
    from broker_node.core import Broker

_SUBPROTOCOL: Final = "mqtt"


class MqttServer:
    """The MQTT interface of one broker."""

    def __init__(
        self, broker: Broker, clients: ConnectionManager, tls: Callable[[], ssl.SSLContext | None]
    ) -> None:
        """Create the server. `tls` returns the TLS context for a new connection."""
        self.hub = Hub(broker, broker.parts[MqttSessions])
        self.connections = 0  # of clients that have got their CONNACK
        self._clients = clients
        self._tls = tls
        self._make_session = partial(
            MqttConnection,
            open_conversation=self.hub.open_conversation,
            make_port=partial(Port, broker, "mqtt"),
            call_soon=asyncio.get_running_loop().call_soon,
            steps=self.hub.sessions.steps,
            on_count=self._on_count,
        )

    def accept(self) -> asyncio.Protocol:
        """Return the protocol of a new socket on the port for MQTT."""
        return self._secured(self._new_connection)

    def accept_websocket(self) -> asyncio.Protocol:
        """Return the protocol of a new socket on the port for MQTT over WebSocket."""
        return self._secured(self._new_websocket)

    def _secured(self, make_protocol: Callable[[], asyncio.Protocol]) -> asyncio.Protocol:
        context = self._tls()
        if context is None:
            return make_protocol()
        return TlsFirst(self._clients, context, MQTT_LOGIN_S, make_protocol)

    def _new_connection(self) -> Connection:
        return Connection(
            self._clients, make_session=self._make_session, login_bytes_max=MQTT_CONNECT_BYTES_MAX
        )

    def _new_websocket(self) -> asyncio.Protocol:
        return over_websocket(
            self._clients, self._new_connection(), _SUBPROTOCOL, self._clients.settings.mqtt_host
        )

    def _on_count(self, change: int) -> None:
        self.connections += change
