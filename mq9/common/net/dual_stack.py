"""Listens on the host `::` for IPv6 and IPv4, as gRPC and Go programs do.

Python's servers would accept only IPv6 there. An IPv4 client of such a socket has an address like
`::ffff:10.0.0.7`, which `unmapped` converts before a grant, a quota or a log gets it.
"""

import socket
from ipaddress import IPv6Address
from typing import Any, Final

_MAPPED_PREFIX: Final = "::ffff:"


def is_dual_stack(host: str) -> bool:
    """Whether the host is `::`, in any spelling, and this system can serve both families on it."""
    try:
        return IPv6Address(host).is_unspecified and socket.has_dualstack_ipv6()
    except ValueError:
        return False


def server_address(host: str, port: int, *, reuse_port: bool = False) -> dict[str, Any]:
    """The arguments that tell asyncio's `create_server` where to listen. Raises OSError.

    An empty host means all addresses. The server that the caller creates owns the socket.
    """
    if not is_dual_stack(host):
        return {"host": host or None, "port": port, "reuse_address": True, "reuse_port": reuse_port}
    # `socket.create_server` would listen at once, but a broker reserves its ports before it serves.
    bound = socket.socket(socket.AF_INET6, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    try:
        bound.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if reuse_port:
            bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        bound.bind((host, port))
    except OSError:
        bound.close()
        raise
    return {"sock": bound}


def unmapped(address: str) -> str:
    """The address of a peer as a socket reports it, but an IPv4 address in its usual form."""
    return address.removeprefix(_MAPPED_PREFIX) if "." in address else address
