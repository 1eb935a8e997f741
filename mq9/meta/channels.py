"""What the asynchronous meta client and the heartbeat thread both tell gRPC, and learn from it."""

from __future__ import annotations

from typing import Any
from urllib.parse import quote

import grpc

from mq9.address_book import Route
from mq9.meta.nodes import Attempt
from mq9.meta.rpc import CHANNEL_OPTIONS, CLUSTER_KEY, CODE_KEY
from mq9.text_files import without_line_break


def channel_target(address: str, route: Route | None) -> tuple[str, list[tuple[str, Any]]]:
    """The target and the options of a channel. With a route, gRPC asks no name server."""
    if route is None:
        return address, list(CHANNEL_OPTIONS)
    port = address.rpartition(":")[2]
    if any(":" in ip for ip in route.ips):
        # A target has one family. gRPC dials a mapped address with IPv4, also without IPv6.
        ips = [quote(ip, safe=":") if ":" in ip else f"::ffff:{ip}" for ip in route.ips]
        target = "ipv6:" + ",".join(f"[{ip}]:{port}" for ip in ips)
    else:
        target = "ipv4:" + ",".join(f"{ip}:{port}" for ip in route.ips)
    return target, [
        *CHANNEL_OPTIONS,
        # TLS checks the certificate against this name
        ("grpc.default_authority", address),
        # a host name in `no_proxy` would not match this target
        ("grpc.enable_http_proxy", 0),
    ]


def request_metadata(token: str, attempt: Attempt) -> tuple[tuple[str, str], ...]:
    """The token and the cluster that a request names."""
    metadata = []
    if token:
        metadata.append(("authorization", f"Bearer {without_line_break(token)}"))
    if attempt.cluster_id:
        metadata.append((CLUSTER_KEY, attempt.cluster_id.hex()))
    return tuple(metadata)


def trailing(failure: grpc.RpcError, key: str) -> str:
    """A value in the trailing metadata of an error; empty if there is none."""
    value = dict(failure.trailing_metadata() or ()).get(key, "")
    return value if isinstance(value, str) else value.decode()


def is_reply(failure: grpc.RpcError) -> bool:
    """Whether a meta node has accepted the token and the cluster of the request that failed."""
    return bool(trailing(failure, CODE_KEY))
