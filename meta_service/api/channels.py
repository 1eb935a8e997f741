"""The gRPC targets, timeouts and metadata that the meta client and the heartbeat thread share."""

from typing import Any
from urllib.parse import quote

import grpc

from meta_service.api.nodes import Attempt
from meta_service.api.rpc import CHANNEL_OPTIONS, CLUSTER_KEY, CODE_KEY, OTHER_CLUSTER
from mq9.common.config.limits import META_CONNECT_S_MAX, META_CONNECT_S_MIN
from mq9.common.files.text_files import without_line_break
from mq9.common.net.address_book import Route


def channel_target(
    address: str, route: Route | None, connect_s: float = META_CONNECT_S_MAX
) -> tuple[str, list[tuple[str, Any]]]:
    """Return the target and the options of a channel. With a route, gRPC asks no name server.

    `connect_s` is the time for the handshakes of TCP, TLS and HTTP/2 together.
    """
    # Despite its name, this option is no pause: it is the timeout of an attempt to connect.
    options = [*CHANNEL_OPTIONS, ("grpc.min_reconnect_backoff_ms", round(connect_s * 1000))]
    if route is None:
        return address, options
    port = address.rpartition(":")[2]
    if any(":" in ip for ip in route.ips):
        # A target has one family. gRPC dials a mapped address with IPv4, also without IPv6.
        ips = [quote(ip, safe=":") if ":" in ip else f"::ffff:{ip}" for ip in route.ips]
        target = "ipv6:" + ",".join(f"[{ip}]:{port}" for ip in ips)
    else:
        target = "ipv4:" + ",".join(f"{ip}:{port}" for ip in route.ips)
    # TLS checks the certificate against this name
    return target, [*options, ("grpc.default_authority", address)]


class ConnectTimeout:
    """The time that a broker allows for a new connection to a meta node, while its lease runs out.

    No constant fits: a broker in another region needs three round trips of 100 ms or more, and one
    in the same data centre must not spend its lease on a node that drops packets. So the timeout
    follows the time that the last connection to the leader took, and doubles when a node is silent.
    """

    def __init__(self) -> None:
        self.timeout_s = META_CONNECT_S_MAX  # the distance is not known yet

    def on_connected(self, took_s: float) -> None:
        """The leader has answered the first request of a connection, this long after the dial."""
        self.timeout_s = min(max(2 * took_s, META_CONNECT_S_MIN), META_CONNECT_S_MAX)

    def on_no_reply(self) -> None:
        """A new connection has failed. The node may be further away than the last leader."""
        self.timeout_s = min(2 * self.timeout_s, META_CONNECT_S_MAX)


def request_metadata(token: str, attempt: Attempt) -> tuple[tuple[str, str], ...]:
    """Return the metadata of a request: the token, and the cluster that it is meant for."""
    metadata = []
    if token:
        metadata.append(("authorization", f"Bearer {without_line_break(token)}"))
    if attempt.cluster_id:
        metadata.append((CLUSTER_KEY, attempt.cluster_id.hex()))
    return tuple(metadata)


def trailing(failure: grpc.RpcError, key: str) -> str:
    """Return a value from the trailing metadata of an error; empty if there is none."""
    value = dict(failure.trailing_metadata() or ()).get(key, "")
    return value if isinstance(value, str) else value.decode()


def is_reply(failure: grpc.RpcError) -> bool:
    """Whether a meta node has accepted the token and the cluster of the request that failed."""
    return bool(trailing(failure, CODE_KEY))


def is_refusal(failure: grpc.RpcError) -> bool:
    """Whether a meta node runs at the address, but has another token or another cluster."""
    is_rejected = failure.code() is grpc.StatusCode.UNAUTHENTICATED
    return is_rejected or OTHER_CLUSTER in (failure.details() or "")
