"""The Kafka messages that the broker understands: their fields, and the versions that it serves.

The order and the annotations of the fields define the bytes, as codec.py explains.

The broker offers the oldest versions that librdkafka, aiokafka, kafka-python and the Java client
all accept, because they are the simplest, and those that Java consumers with a `group.instance.id`
need. It also serves the versions that kafka-go, Sarama and older releases of aiokafka send without
asking. Two rules come from the clients:

- Clients use zstd only with Produce 7 and Fetch 10. Produce 8 has the text of an error.
- The reply to an unknown version of ApiVersions has the layout of version 0. Clients then ask
  again with a version of the list.
"""

import struct
from enum import IntEnum
from typing import Annotated, Any, Final, NamedTuple

from broker_node.protocols.kafka.codec import (
    NO_TAGS,
    Bool,
    Input,
    Int8,
    Int16,
    Int32,
    Int64,
    ProtocolError,
    Since,
    Until,
    Unused,
    decode,
    encode,
)

NO_EPOCH: Final = -1  # of a leader; clients then do not compare epochs
_NO_OPERATIONS: Final = -(1 << 31)  # The reply does not say what the client may do.


class ErrorCode(IntEnum):
    """The error codes of Kafka. Clients retry those that name a leader or a coordinator."""

    NONE = 0
    OFFSET_OUT_OF_RANGE = 1
    CORRUPT_MESSAGE = 2
    UNKNOWN_TOPIC_OR_PARTITION = 3
    LEADER_NOT_AVAILABLE = 5
    NOT_LEADER_OR_FOLLOWER = 6
    REQUEST_TIMED_OUT = 7
    MESSAGE_TOO_LARGE = 10
    OFFSET_METADATA_TOO_LARGE = 12
    COORDINATOR_NOT_AVAILABLE = 15
    NOT_COORDINATOR = 16
    INVALID_TOPIC_EXCEPTION = 17
    NOT_ENOUGH_REPLICAS = 19
    ILLEGAL_GENERATION = 22
    INCONSISTENT_GROUP_PROTOCOL = 23
    INVALID_GROUP_ID = 24
    UNKNOWN_MEMBER_ID = 25
    INVALID_SESSION_TIMEOUT = 26
    REBALANCE_IN_PROGRESS = 27
    TOPIC_AUTHORIZATION_FAILED = 29
    UNSUPPORTED_SASL_MECHANISM = 33
    UNSUPPORTED_VERSION = 35
    TOPIC_ALREADY_EXISTS = 36
    INVALID_PARTITIONS = 37
    INVALID_REPLICATION_FACTOR = 38
    INVALID_REPLICA_ASSIGNMENT = 39
    INVALID_CONFIG = 40
    INVALID_REQUEST = 42
    POLICY_VIOLATION = 44
    TRANSACTIONAL_ID_AUTHORIZATION_FAILED = 53
    KAFKA_STORAGE_ERROR = 56
    SASL_AUTHENTICATION_FAILED = 58
    UNSUPPORTED_COMPRESSION_TYPE = 76
    GROUP_MAX_SIZE_REACHED = 81
    FENCED_INSTANCE_ID = 82
    INVALID_RECORD = 87


# --- Reading --------------------------------------------------------------------------------------


class MetadataRequest(NamedTuple):
    topics: list[str] | None  # None: all
    may_create: Annotated[Bool, Since(4)] = True


class _RequestedTopic(NamedTuple):
    name: Annotated[str, Unused(10, 16)]  # after the id of the topic


class _FlexibleMetadataRequest(NamedTuple):
    """A `MetadataRequest` in which each name has tagged fields."""

    topics: list[_RequestedTopic] | None
    may_create: Bool
    wants_cluster_operations: Bool
    wants_topic_operations: Bool


class BrokerAddress(NamedTuple):
    node: Int32
    host: str
    port: Int32
    rack: Annotated[str | None, Since(1)] = None


class PartitionMetadata(NamedTuple):
    error: Int16
    partition: Int32
    leader: Int32  # -1: none
    leader_epoch: Annotated[Int32, Since(7)]
    replicas: list[Int32]
    in_sync: list[Int32]
    offline: Annotated[list[Int32], Since(5)] = []  # noqa: RUF012  # never changed


class TopicMetadata(NamedTuple):
    error: Int16
    name: str
    is_internal: Annotated[Bool, Since(1), Unused(10, 16)]  # after the id of the topic
    partitions: list[PartitionMetadata]
    operations: Annotated[Int32, Since(8)] = _NO_OPERATIONS


class MetadataResponse(NamedTuple):
    brokers: list[BrokerAddress]
    cluster_id: Annotated[str | None, Since(2)]
    controller: Annotated[Int32, Since(1)]
    topics: list[TopicMetadata]
    operations: Annotated[Int32, Since(8)] = _NO_OPERATIONS


class ListedPartition(NamedTuple):
    partition: Int32
    # after the epoch of the leader; -1: the end, -2: the beginning, -3: the latest time
    time_ms: Annotated[Int64, Unused(4, 4)]


class ListedTopic(NamedTuple):
    name: str
    partitions: list[ListedPartition]


class ListOffsetsRequest(NamedTuple):
    replica: Int32
    isolation: Annotated[Int8, Since(2)]
    topics: list[ListedTopic]


class PartitionOffset(NamedTuple):
    partition: Int32
    error: Int16
    time_ms: Int64 = -1
    offset: Int64 = -1
    leader_epoch: Annotated[Int32, Since(4)] = NO_EPOCH


class TopicOffsets(NamedTuple):
    name: str
    partitions: list[PartitionOffset]


class ListOffsetsResponse(NamedTuple):
    topics: list[TopicOffsets]


class FetchPartition(NamedTuple):
    partition: Int32
    offset: Annotated[Int64, Unused(9, 4)]  # after the epoch of the leader
    bytes_max: Annotated[Int32, Unused(5, 8)]  # after the first offset of a replica


class FetchTopic(NamedTuple):
    name: str
    partitions: list[FetchPartition]


class FetchRequest(NamedTuple):
    replica: Int32
    wait_ms: Int32
    bytes_min: Int32
    bytes_max: Int32
    isolation: Int8
    topics: Annotated[list[FetchTopic], Unused(7, 8)]  # after the fetch session


class AbortedTransaction(NamedTuple):
    producer: Int64
    first_offset: Int64


class FetchedPartition(NamedTuple):
    partition: Int32
    error: Int16
    next_offset: Int64 = -1  # after the last record of the topic ("high watermark")
    stable_offset: Int64 = -1  # the same without open transactions
    # after the first offset; 0 is always valid
    aborted: Annotated[list[AbortedTransaction] | None, Unused(5, 8)] = None
    preferred_replica: Annotated[Int32, Since(11)] = -1
    records: bytes | None = b""


class FetchedTopic(NamedTuple):
    name: str
    partitions: list[FetchedPartition]


class FetchResponse(NamedTuple):
    topics: Annotated[list[FetchedTopic], Unused(7, 6)]  # no error, and no fetch session


# --- Groups ---------------------------------------------------------------------------------------


class FindCoordinatorRequest(NamedTuple):
    key: str
    kind: Annotated[Int8, Since(1)] = 0  # 0: a group


class FindCoordinatorResponse(NamedTuple):
    error: Int16
    text: Annotated[str | None, Since(1)]
    node: Int32
    host: str
    port: Int32


class CommittedPartition(NamedTuple):
    partition: Int32
    offset: Int64
    leader_epoch: Annotated[Int32, Since(6)]
    metadata: str | None


class CommittedTopic(NamedTuple):
    name: str
    partitions: list[CommittedPartition]


class OffsetCommitRequest(NamedTuple):
    group: str
    generation: Int32  # -1: a client that is no member
    member: str
    instance: Annotated[str | None, Since(7)]
    retention_ms: Annotated[Int64, Until(4)]
    topics: list[CommittedTopic]


class PartitionError(NamedTuple):
    partition: Int32
    error: Int16


class TopicErrors(NamedTuple):
    name: str
    partitions: list[PartitionError]


class OffsetCommitResponse(NamedTuple):
    topics: list[TopicErrors]


class OffsetFetchTopic(NamedTuple):
    name: str
    partitions: list[Int32]


class OffsetFetchRequest(NamedTuple):
    group: str
    topics: list[OffsetFetchTopic] | None  # None: all
    requires_stable: Annotated[Bool, Since(7)] = False  # Without transactions, all offsets are.


class GroupOffset(NamedTuple):
    partition: Int32
    offset: Int64 = -1  # -1: the group has no offset
    leader_epoch: Annotated[Int32, Since(5)] = NO_EPOCH
    metadata: str | None = ""
    error: Int16 = 0


class GroupOffsets(NamedTuple):
    name: str
    partitions: list[GroupOffset]


class OffsetFetchResponse(NamedTuple):
    topics: list[GroupOffsets]
    error: Annotated[Int16, Since(2)]


class GroupProtocol(NamedTuple):
    """A way to assign partitions that a member supports, with the topics of the member."""

    name: str
    metadata: bytes


class Subscription(NamedTuple):
    """How the `metadata` of a consumer begins."""

    version: Int16
    topics: list[str]


class JoinGroupRequest(NamedTuple):
    group: str
    session_ms: Int32
    rebalance_ms: Int32
    member: str
    # a name that the client keeps when it starts again (`group.instance.id`)
    instance: Annotated[str | None, Since(5)]
    kind: str
    protocols: list[GroupProtocol]


class JoinedMember(NamedTuple):
    member: str
    instance: Annotated[str | None, Since(5)]
    metadata: bytes


class JoinGroupResponse(NamedTuple):
    error: Int16
    generation: Int32 = -1
    protocol: str = ""
    leader: str = ""
    member: str = ""
    members: list[JoinedMember] = []  # noqa: RUF012  # never changed


class Assignment(NamedTuple):
    member: str
    content: bytes


class SyncGroupRequest(NamedTuple):
    group: str
    generation: Int32
    member: str
    instance: Annotated[str | None, Since(3)]
    assignments: list[Assignment]


class SyncGroupResponse(NamedTuple):
    error: Int16
    assignment: bytes = b""


class HeartbeatRequest(NamedTuple):
    group: str
    generation: Int32
    member: str
    instance: Annotated[str | None, Since(3)] = None


class LeavingMember(NamedTuple):
    member: str  # empty if the instance names it
    instance: str | None = None


class LeaveGroupRequest(NamedTuple):
    group: str
    member: Annotated[str, Until(2)] = ""
    members: Annotated[list[LeavingMember] | None, Since(3)] = None


class LeftMember(NamedTuple):
    member: str
    instance: str | None
    error: Int16


class LeaveGroupResponse(NamedTuple):
    error: Int16
    members: Annotated[list[LeftMember], Since(3)] = []  # noqa: RUF012  # never changed


class ErrorResponse(NamedTuple):
    error: Int16


class ListGroupsRequest(NamedTuple):
    states: Annotated[list[str], Since(4)] = []  # noqa: RUF012  # never changed; empty: all


class ListedGroup(NamedTuple):
    name: str
    kind: str
    state: Annotated[str, Since(4)] = ""


class ListGroupsResponse(NamedTuple):
    error: Int16
    groups: list[ListedGroup]


class DescribeGroupsRequest(NamedTuple):
    groups: list[str]
    wants_operations: Annotated[Bool, Since(3)] = False


class DescribedMember(NamedTuple):
    member: str
    instance: Annotated[str | None, Since(4)]
    client_name: str
    host: str
    metadata: bytes
    assignment: bytes


class DescribedGroup(NamedTuple):
    error: Int16
    name: str
    state: str = ""
    kind: str = ""
    protocol: str = ""
    members: list[DescribedMember] = []  # noqa: RUF012  # never changed
    operations: Annotated[Int32, Since(3)] = _NO_OPERATIONS


class DescribeGroupsResponse(NamedTuple):
    groups: list[DescribedGroup]


# --- New topics, and settings ---------------------------------------------------------------------


class ReplicaAssignment(NamedTuple):
    partition: Int32
    brokers: list[Int32]


class NewConfig(NamedTuple):
    name: str
    value: str | None


class NewTopic(NamedTuple):
    name: str
    partitions: Int32 = -1  # -1: the default, also for the replicas
    replicas: Int16 = -1
    assignments: list[ReplicaAssignment] = []  # noqa: RUF012  # never changed
    configs: list[NewConfig] = []  # noqa: RUF012  # never changed


class CreateTopicsRequest(NamedTuple):
    topics: list[NewTopic]
    timeout_ms: Int32
    only_validates: Annotated[Bool, Since(1)] = False


class CreatedTopic(NamedTuple):
    name: str
    error: Int16
    text: Annotated[str | None, Since(1)] = None


class CreateTopicsResponse(NamedTuple):
    topics: list[CreatedTopic]


TOPIC_RESOURCE: Final = 2
BROKER_RESOURCE: Final = 4


class ConfigResource(NamedTuple):
    kind: Int8
    name: str
    keys: list[str] | None = None  # None or empty: all


class DescribeConfigsRequest(NamedTuple):
    resources: list[ConfigResource]
    wants_synonyms: Annotated[Bool, Since(1)] = False

    @property
    def topics(self) -> list[str]:
        return [each.name for each in self.resources if each.kind == TOPIC_RESOURCE]


class ConfigSynonym(NamedTuple):
    name: str
    value: str | None
    source: Int8


class Config(NamedTuple):
    name: str
    value: str | None
    is_read_only: Bool = True
    is_default: Annotated[Bool, Until(0)] = True
    source: Annotated[Int8, Since(1)] = 5  # a default
    is_sensitive: Bool = False
    synonyms: Annotated[list[ConfigSynonym], Since(1)] = []  # noqa: RUF012  # never changed


class ResourceConfigs(NamedTuple):
    error: Int16
    text: str | None
    kind: Int8
    name: str
    configs: list[Config]


class DescribeConfigsResponse(NamedTuple):
    resources: list[ResourceConfigs]


# --- Others ---------------------------------------------------------------------------------------


class ApiVersionsRequest(NamedTuple):
    """The name of the client library, which version 3 contains, is not used."""


class ApiVersion(NamedTuple):
    api: Int16
    first: Int16
    last: Int16


class ApiVersionsResponse(NamedTuple):
    error: Int16
    apis: list[ApiVersion]
    throttle_ms: Annotated[Int32, Since(1)] = 0


class SaslHandshakeRequest(NamedTuple):
    mechanism: str


class SaslHandshakeResponse(NamedTuple):
    error: Int16
    mechanisms: list[str]


class SaslAuthenticateRequest(NamedTuple):
    credentials: bytes


class SaslAuthenticateResponse(NamedTuple):
    error: Int16
    text: str | None
    reply: bytes = b""
    session_ms: Annotated[Int64, Since(1)] = 0


class ProducedPartition(NamedTuple):
    partition: Int32
    records: bytes | None


class ProducedTopic(NamedTuple):
    name: str
    partitions: list[ProducedPartition]


class ProduceRequest(NamedTuple):
    transaction: str | None
    acks: Int16  # 0: the client expects no reply
    timeout_ms: Int32
    topics: list[ProducedTopic]


class ProduceResult(NamedTuple):
    partition: Int32
    error: Int16
    offset: Int64 = -1
    time_ms: Int64 = -1
    first_offset: Annotated[Int64, Since(5)] = -1
    record_errors: Annotated[Int32, Since(8)] = 0  # the length of a list that is always empty
    text: Annotated[str | None, Since(8)] = None


class ProduceResults(NamedTuple):
    name: str
    partitions: list[ProduceResult]


class ProduceResponse(NamedTuple):
    topics: list[ProduceResults]
    throttle_ms: Int32 = 0


class InitProducerIdRequest(NamedTuple):
    transaction: str | None
    timeout_ms: Int32
    # A producer that names its former id gets a new one too.
    producer: Annotated[Int64, Since(3)] = -1
    epoch: Annotated[Int16, Since(3)] = -1


class InitProducerIdResponse(NamedTuple):
    error: Int16
    producer: Int64
    epoch: Int16


# --- The table ------------------------------------------------------------------------------------


_NEVER: Final = 99  # in place of the first version that has a property


class Api(NamedTuple):
    """A kind of request, and the versions that the broker serves."""

    first: int
    last: int
    request: type[tuple[Any, ...]]
    # From this version on, the reply begins with the time for which the client must pause, which
    # is always 0.
    throttle_since: int = _NEVER
    flexible_since: int = _NEVER
    # ApiVersions offers no later version. The later ones are for clients that do not ask.
    offered_max: int = _NEVER


PRODUCE: Final = 0
METADATA: Final = 3
API_VERSIONS: Final = 18
# By Kafka's API key.
APIS: Final = {
    PRODUCE: Api(3, 8, ProduceRequest),
    1: Api(4, 11, FetchRequest, throttle_since=1, offered_max=10),
    2: Api(1, 5, ListOffsetsRequest, throttle_since=2, offered_max=2),
    METADATA: Api(0, 10, MetadataRequest, throttle_since=3, flexible_since=9, offered_max=5),
    8: Api(2, 7, OffsetCommitRequest, throttle_since=3),
    9: Api(1, 7, OffsetFetchRequest, throttle_since=3, flexible_since=6, offered_max=3),
    10: Api(0, 2, FindCoordinatorRequest, throttle_since=1, offered_max=1),
    11: Api(1, 5, JoinGroupRequest, throttle_since=2),
    12: Api(0, 3, HeartbeatRequest, throttle_since=1),
    13: Api(0, 3, LeaveGroupRequest, throttle_since=1, offered_max=1),
    14: Api(0, 3, SyncGroupRequest, throttle_since=1),
    15: Api(0, 5, DescribeGroupsRequest, throttle_since=1, flexible_since=5),
    16: Api(0, 4, ListGroupsRequest, throttle_since=1, flexible_since=3),
    17: Api(0, 1, SaslHandshakeRequest),
    API_VERSIONS: Api(0, 3, ApiVersionsRequest, flexible_since=3),
    19: Api(0, 4, CreateTopicsRequest, throttle_since=2),
    22: Api(0, 4, InitProducerIdRequest, throttle_since=0, flexible_since=2, offered_max=1),
    32: Api(0, 2, DescribeConfigsRequest, throttle_since=0),
    36: Api(0, 1, SaslAuthenticateRequest),
}

_HEADER: Final = struct.Struct(">hhi")  # of a request: its API key, version and number
_REPLY: Final = struct.Struct(">ii")  # the size of the rest, and the number of the request
_NUMBER_BYTES: Final = 4
_NO_THROTTLE: Final = bytes(4)
_CLIENT_NAME_BYTES_MAX: Final = 256  # The broker keeps this much for each member of a group.


class Request(NamedTuple):
    """A request with its header."""

    api: int
    version: int
    number: int  # the reply contains it
    body: Any
    client_name: str = ""  # `client.id`

    @property
    def is_flexible(self) -> bool:
        return self.version >= APIS[self.api].flexible_since


def parse_request(frame: bytes) -> Request:
    """Read a request, without the four bytes of its size. Raises ProtocolError."""
    data = Input(frame)
    key, version, number = _HEADER.unpack(data.take(_HEADER.size))
    api = APIS.get(key)
    if key == API_VERSIONS and not 0 <= version <= APIS[API_VERSIONS].last:
        return Request(key, 0, number, None)
    if api is None or not api.first <= version <= api.last:
        raise ProtocolError(f"API {key} in version {version}")
    name_bytes = data.length(struct.Struct(">h"), is_nullable=True)
    name = data.take(max(0, name_bytes))[:_CLIENT_NAME_BYTES_MAX].decode(errors="replace")
    return Request(key, version, number, _parse_body(key, version, data), name)


def _parse_body(key: int, version: int, data: Input) -> Any:
    if key == API_VERSIONS:
        return ApiVersionsRequest()
    is_flexible = version >= APIS[key].flexible_since
    if is_flexible:
        data.skip_tags()  # of the header
    if key == METADATA and is_flexible:
        wanted = decode(_FlexibleMetadataRequest, version, data, is_flexible=True)
        names = None if wanted.topics is None else [topic.name for topic in wanted.topics]
        return MetadataRequest(names, wanted.may_create)
    body = decode(APIS[key].request, version, data, is_flexible=is_flexible)
    if key == METADATA and version == 0 and not body.topics:
        return MetadataRequest(None)  # This version has no null, so an empty list means all topics.
    return body


def api_versions(request: Request) -> ApiVersionsResponse:
    """Return the reply to ApiVersions. A request of an unknown version has the body None."""
    error = ErrorCode.UNSUPPORTED_VERSION if request.body is None else ErrorCode.NONE
    offered = [
        ApiVersion(key, api.first, min(api.last, api.offered_max)) for key, api in APIS.items()
    ]
    return ApiVersionsResponse(error, offered)


def encode_reply(request: Request, reply: tuple[Any, ...]) -> bytes:
    """The bytes of a reply, with its size and its header. Empty if the client expects none."""
    if request.api == PRODUCE and not request.body.acks:
        return b""
    body = _reply_start(request) + encode(reply, request.version, is_flexible=request.is_flexible)
    return _REPLY.pack(_NUMBER_BYTES + len(body), request.number) + body


def decode_reply[T](request: Request, kind: type[T], frame: bytes) -> T:
    """Read a result of `encode_reply`. Raises ProtocolError."""
    data = Input(frame)
    data.take(_REPLY.size + len(_reply_start(request)))
    reply: T = decode(kind, request.version, data, is_flexible=request.is_flexible)
    return reply


def _reply_start(request: Request) -> bytes:
    """Return the bytes between the number of a reply and its fields."""
    # A client reads the header of ApiVersions before it knows whether the broker has its version.
    has_tags = request.is_flexible and request.api != API_VERSIONS
    has_throttle = request.version >= APIS[request.api].throttle_since
    return (NO_TAGS if has_tags else b"") + (_NO_THROTTLE if has_throttle else b"")
