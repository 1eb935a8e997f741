"""The RPCs of the meta service, in one table for server and client.

It replaces the stubs that grpcio generates, which have no types.
"""

from dataclasses import dataclass
from operator import methodcaller
from typing import Final

from google.protobuf.message import Message

from meta_service.api.v1 import meta_pb2 as meta
from mq9.common.config.limits import META_HELLO_TIMEOUT_S

SERVICE: Final = "mq9.v1.Meta"
# trailing metadata of an error: the API address of the leader, if it is known
LEADER_KEY: Final = "mq9-leader"
CODE_KEY: Final = "mq9-code"  # trailing metadata of an error: the code of mq9/errors.py
# metadata of a request: the id of the cluster that it is meant for, in hexadecimal
CLUSTER_KEY: Final = "mq9-cluster"
# the text with which a node refuses such a request; all releases send the same one
OTHER_CLUSTER: Final = "the node at this address belongs to another cluster, or to none yet"
# initial metadata of a Watch: the API addresses of all members, comma-separated
MEMBERS_KEY: Final = "mq9-members"

# Keepalive detects a dead server. The limits of messages are Raft's limit and some space for the
# envelope.
CHANNEL_OPTIONS: Final = (
    ("grpc.max_receive_message_length", 8 * 1024 * 1024),
    ("grpc.max_send_message_length", 8 * 1024 * 1024),
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 5_000),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    # otherwise pings follow the messages, and wake both processes again
    ("grpc.http2.bdp_probe", 0),
    # the window, which does not grow without these pings
    ("grpc.http2.lookahead_bytes", 1024 * 1024),
    # the client retries, because it knows which requests can be repeated
    ("grpc.enable_retries", 0),
    # gRPC would send even 127.0.0.1 to `https_proxy`, which is the way out of the network
    ("grpc.enable_http_proxy", 0),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 500),
    # by default, gRPC tries an old address for 30 s
    ("grpc.dns_min_time_between_resolutions_ms", 1000),
)

# By default, a server closes idle connections that are pinged more often than every five minutes.
SERVER_OPTIONS: Final = (
    *CHANNEL_OPTIONS,
    ("grpc.so_reuseport", 0),
    ("grpc.http2.min_ping_interval_without_data_ms", 5_000),
    # closes silent connections
    ("grpc.server_handshake_timeout_ms", round(META_HELLO_TIMEOUT_S * 1000)),
)


@dataclass(frozen=True, slots=True)
class Rpc:
    """One RPC of the service."""

    name: str
    request: type[Message]
    reply: type[Message]
    # Whether the request and the reply are single messages or streams, as grpcio names it:
    # unary_unary, unary_stream or stream_stream.
    kind: str = "unary_unary"


RPCS: Final = {
    rpc.name: rpc
    for rpc in (
        Rpc("Register", meta.RegisterRequest, meta.RegisterReply),
        Rpc("Leave", meta.LeaveRequest, meta.LeaveReply),
        Rpc("ReportPeer", meta.ReportPeerRequest, meta.ReportPeerReply),
        Rpc("Heartbeat", meta.HeartbeatRequest, meta.HeartbeatReply, "stream_stream"),
        Rpc("Watch", meta.WatchRequest, meta.Delta, "unary_stream"),
        Rpc("GetView", meta.ViewRequest, meta.Delta),
        Rpc("AlterIsr", meta.AlterIsrRequest, meta.AlterIsrReply),
        Rpc("ReportPositions", meta.PositionsRequest, meta.PositionsReply),
        Rpc("PlanHandOvers", meta.HandOverRequest, meta.HandOverReply),
        Rpc("CommitOffsets", meta.CommitOffsetsRequest, meta.CommitOffsetsReply),
        Rpc("GetOffsets", meta.GetOffsetsRequest, meta.GetOffsetsReply, "unary_stream"),
        Rpc("Admin", meta.AdminRequest, meta.AdminReply),
        Rpc("ChangeMembers", meta.MembersRequest, meta.MembersReply),
        Rpc("Status", meta.StatusRequest, meta.StatusReply),
    )
}

serialize: Final = methodcaller("SerializeToString")  # a message to bytes
