"""Sends INFO to a NATS client whose PROXY header has not arrived.

Some load balancers send the header only together with the first bytes of the client, and a NATS
client sends nothing before it has INFO. So the broker must speak first. It does so without a
session: grants and quotas need the address of the client, so no session exists before the header.

This INFO has the load balancer in `client_ip`. The session takes over its id and its nonce. A
connection that stays silent for 3 s, the minimum of the specification, is closed.
"""

import asyncio
import socket
from collections.abc import Callable
from typing import NamedTuple

from broker_node.clients.arrival import Greeting
from broker_node.clients.manager import ConnectionManager
from broker_node.clients.session_access import info_line, new_nonce


class Greeter(NamedTuple):
    """How a port on which the broker speaks first treats a silent load balancer."""

    after_s: float  # how long the broker waits for the PROXY header before it greets
    # Makes the protocol for a client that has its INFO, and continues with TLS or with CONNECT.
    make_protocol: Callable[[], asyncio.Protocol]


def greet(manager: ConnectionManager, plain: socket.socket, balancer: str) -> Greeting:
    """Send the INFO for a client behind the load balancer with this address. Raises OSError."""
    greeting = Greeting(manager.new_id(), new_nonce(manager.broker.access))
    document = manager.info | {"client_id": greeting.client_id, "client_ip": balancer}
    document.pop("connect_urls", None)  # the client must stay with the load balancer
    if manager.settings.tls_terminated:
        document["tls_available"] = True
    plain.sendall(
        info_line(document, greeting.nonce, is_required=manager.auth.is_required, has_tls=True)
    )
    return greeting
