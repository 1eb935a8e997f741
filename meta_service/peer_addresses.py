"""Decides whether a broker that registers claims the peer address of another one.

An address belongs to the broker that the others reach there. A record in the view is no proof of
that: its process may have died a moment ago and left its IP address to the next pod, or it may be
the one with the wrong setting. So a registration is refused only if the other broker sends a
heartbeat afterwards, and has links.

The API checks this before it proposes the command. It is no rule of the state machine, which
knows no heartbeats and must apply old entries as before. What the check misses, such as two names
of one host, the receiver of a link refuses (broker_node/cluster/transport/peers.py).
"""

import ipaddress
from collections.abc import Collection
from contextlib import suppress

from meta_service.api.v1 import meta_pb2 as meta
from meta_service.change import View


def rivals_of(request: meta.RegisterRequest, view: View) -> list[str]:
    """Return the other running brokers that have registered the address in this request.

    A broker that returns with its earlier address has none, so that a mistake in the settings
    of another broker cannot prevent its restart.
    """
    address = _normalized(request.peer_address)
    if address is None:
        return []
    same = [
        name for name, each in view.brokers.items() if _normalized(each.peer_address) == address
    ]
    if request.node in same:
        return []
    return [name for name in same if view.is_serving(name)]


def is_reached(heartbeat: meta.HeartbeatRequest, running: Collection[str]) -> bool:
    """Whether the sender has links with one of the `running` data brokers, or is the only one."""
    others = set(running) - {heartbeat.node}
    missing = {*heartbeat.unlinked_brokers, *heartbeat.lost_brokers}
    return not others or bool(others - missing)


def _normalized(address: str) -> tuple[str, int] | None:
    """Return the host and the port in one spelling, without a lookup. None: it is no address."""
    host, _, port = address.rpartition(":")
    if not host or not port.isdecimal():
        return None
    host = host.strip("[]").rstrip(".").lower()
    with suppress(ValueError):
        host = str(ipaddress.ip_address(host))
    return host, int(port)
