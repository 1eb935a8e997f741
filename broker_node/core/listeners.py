"""What the core exports for a protocol with a port of its own."""

import asyncio

from broker_node.base.intake import Usage
from broker_node.base.memory import available_bytes
from broker_node.clients.arrival import Arrival
from broker_node.clients.authenticator import options_of
from broker_node.clients.base_session import BaseSession, Refusal
from broker_node.clients.connect import ConnectOptions
from broker_node.clients.connection import Connection
from broker_node.clients.graceful_close import GracefulClose, end_requests
from broker_node.clients.manager import ConnectionManager
from broker_node.clients.prelude import take_socket
from broker_node.clients.session_access import SessionAccess
from broker_node.clients.tls_first import TlsFirst
from mq9.common.net.proxy_header import may_be_header

__all__ = [
    "Arrival", "BaseSession", "ConnectOptions", "Connection", "ConnectionManager", "GracefulClose",
    "Refusal", "SessionAccess", "TlsFirst", "Usage", "available_bytes", "end_requests",
    "may_be_header", "options_of", "over_websocket", "take_socket",
]  # fmt: skip


def over_websocket(
    manager: ConnectionManager, connection: Connection, subprotocol: str, own_host: str | None
) -> asyncio.Protocol:
    """Wrap a connection for a client that speaks WebSocket, and offers this subprotocol."""
    from broker_node.clients.websocket import WebSocketConnection  # noqa: PLC0415  # most brokers do not need its libraries

    return WebSocketConnection(manager, connection, subprotocol, own_host)
