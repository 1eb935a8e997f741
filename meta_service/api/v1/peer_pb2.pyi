from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Room(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ENOUGH_ROOM: _ClassVar[Room]
    IN_RESERVE: _ClassVar[Room]
    NO_ROOM: _ClassVar[Room]
ENOUGH_ROOM: Room
IN_RESERVE: Room
NO_ROOM: Room

class PeerBatch(_message.Message):
    __slots__ = ("hello", "interests", "appends", "acks", "copies", "gone", "forwards", "replies", "messages", "subs", "credits", "discovers", "discovered", "pushes", "standings", "releases", "promises", "pings")
    HELLO_FIELD_NUMBER: _ClassVar[int]
    INTERESTS_FIELD_NUMBER: _ClassVar[int]
    APPENDS_FIELD_NUMBER: _ClassVar[int]
    ACKS_FIELD_NUMBER: _ClassVar[int]
    COPIES_FIELD_NUMBER: _ClassVar[int]
    GONE_FIELD_NUMBER: _ClassVar[int]
    FORWARDS_FIELD_NUMBER: _ClassVar[int]
    REPLIES_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    SUBS_FIELD_NUMBER: _ClassVar[int]
    CREDITS_FIELD_NUMBER: _ClassVar[int]
    DISCOVERS_FIELD_NUMBER: _ClassVar[int]
    DISCOVERED_FIELD_NUMBER: _ClassVar[int]
    PUSHES_FIELD_NUMBER: _ClassVar[int]
    STANDINGS_FIELD_NUMBER: _ClassVar[int]
    RELEASES_FIELD_NUMBER: _ClassVar[int]
    PROMISES_FIELD_NUMBER: _ClassVar[int]
    PINGS_FIELD_NUMBER: _ClassVar[int]
    hello: PeerHello
    interests: _containers.RepeatedCompositeFieldContainer[Interest]
    appends: _containers.RepeatedCompositeFieldContainer[Append]
    acks: _containers.RepeatedCompositeFieldContainer[AppendAck]
    copies: _containers.RepeatedCompositeFieldContainer[CopyRows]
    gone: _containers.RepeatedCompositeFieldContainer[ClientGone]
    forwards: _containers.RepeatedScalarFieldContainer[bytes]
    replies: _containers.RepeatedScalarFieldContainer[bytes]
    messages: _containers.RepeatedCompositeFieldContainer[CoreMessage]
    subs: _containers.RepeatedCompositeFieldContainer[RemoteSub]
    credits: _containers.RepeatedCompositeFieldContainer[PushCredit]
    discovers: _containers.RepeatedCompositeFieldContainer[Discover]
    discovered: _containers.RepeatedCompositeFieldContainer[Discovered]
    pushes: _containers.RepeatedCompositeFieldContainer[Pushed]
    standings: _containers.RepeatedCompositeFieldContainer[Standing]
    releases: _containers.RepeatedCompositeFieldContainer[Release]
    promises: _containers.RepeatedCompositeFieldContainer[Promise]
    pings: _containers.RepeatedCompositeFieldContainer[Ping]
    def __init__(self, hello: _Optional[_Union[PeerHello, _Mapping]] = ..., interests: _Optional[_Iterable[_Union[Interest, _Mapping]]] = ..., appends: _Optional[_Iterable[_Union[Append, _Mapping]]] = ..., acks: _Optional[_Iterable[_Union[AppendAck, _Mapping]]] = ..., copies: _Optional[_Iterable[_Union[CopyRows, _Mapping]]] = ..., gone: _Optional[_Iterable[_Union[ClientGone, _Mapping]]] = ..., forwards: _Optional[_Iterable[bytes]] = ..., replies: _Optional[_Iterable[bytes]] = ..., messages: _Optional[_Iterable[_Union[CoreMessage, _Mapping]]] = ..., subs: _Optional[_Iterable[_Union[RemoteSub, _Mapping]]] = ..., credits: _Optional[_Iterable[_Union[PushCredit, _Mapping]]] = ..., discovers: _Optional[_Iterable[_Union[Discover, _Mapping]]] = ..., discovered: _Optional[_Iterable[_Union[Discovered, _Mapping]]] = ..., pushes: _Optional[_Iterable[_Union[Pushed, _Mapping]]] = ..., standings: _Optional[_Iterable[_Union[Standing, _Mapping]]] = ..., releases: _Optional[_Iterable[_Union[Release, _Mapping]]] = ..., promises: _Optional[_Iterable[_Union[Promise, _Mapping]]] = ..., pings: _Optional[_Iterable[_Union[Ping, _Mapping]]] = ...) -> None: ...

class PeerHello(_message.Message):
    __slots__ = ("node", "incarnation", "cluster_id", "version", "min_version", "receiver")
    NODE_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    MIN_VERSION_FIELD_NUMBER: _ClassVar[int]
    RECEIVER_FIELD_NUMBER: _ClassVar[int]
    node: str
    incarnation: int
    cluster_id: bytes
    version: int
    min_version: int
    receiver: str
    def __init__(self, node: _Optional[str] = ..., incarnation: _Optional[int] = ..., cluster_id: _Optional[bytes] = ..., version: _Optional[int] = ..., min_version: _Optional[int] = ..., receiver: _Optional[str] = ...) -> None: ...

class Standing(_message.Message):
    __slots__ = ("lease", "stage", "backlog", "kafka_address", "websocket_address", "moment", "is_stopping", "room", "disk")
    class Stage(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        SERVES: _ClassVar[Standing.Stage]
        CLOSING: _ClassVar[Standing.Stage]
        CLOSED: _ClassVar[Standing.Stage]
        SETTLED: _ClassVar[Standing.Stage]
    SERVES: Standing.Stage
    CLOSING: Standing.Stage
    CLOSED: Standing.Stage
    SETTLED: Standing.Stage
    LEASE_FIELD_NUMBER: _ClassVar[int]
    STAGE_FIELD_NUMBER: _ClassVar[int]
    BACKLOG_FIELD_NUMBER: _ClassVar[int]
    KAFKA_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    WEBSOCKET_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    MOMENT_FIELD_NUMBER: _ClassVar[int]
    IS_STOPPING_FIELD_NUMBER: _ClassVar[int]
    ROOM_FIELD_NUMBER: _ClassVar[int]
    DISK_FIELD_NUMBER: _ClassVar[int]
    lease: bool
    stage: Standing.Stage
    backlog: bytes
    kafka_address: str
    websocket_address: str
    moment: bytes
    is_stopping: bool
    room: Room
    disk: bytes
    def __init__(self, lease: _Optional[bool] = ..., stage: _Optional[_Union[Standing.Stage, str]] = ..., backlog: _Optional[bytes] = ..., kafka_address: _Optional[str] = ..., websocket_address: _Optional[str] = ..., moment: _Optional[bytes] = ..., is_stopping: _Optional[bool] = ..., room: _Optional[_Union[Room, str]] = ..., disk: _Optional[bytes] = ...) -> None: ...

class Ping(_message.Message):
    __slots__ = ("is_reply", "commit_s", "cpu_share")
    IS_REPLY_FIELD_NUMBER: _ClassVar[int]
    COMMIT_S_FIELD_NUMBER: _ClassVar[int]
    CPU_SHARE_FIELD_NUMBER: _ClassVar[int]
    is_reply: bool
    commit_s: float
    cpu_share: float
    def __init__(self, is_reply: _Optional[bool] = ..., commit_s: _Optional[float] = ..., cpu_share: _Optional[float] = ...) -> None: ...

class Position(_message.Message):
    __slots__ = ("offset", "history", "log_start", "needs_snapshot", "knows_spans", "copy", "part")
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    HISTORY_FIELD_NUMBER: _ClassVar[int]
    LOG_START_FIELD_NUMBER: _ClassVar[int]
    NEEDS_SNAPSHOT_FIELD_NUMBER: _ClassVar[int]
    KNOWS_SPANS_FIELD_NUMBER: _ClassVar[int]
    COPY_FIELD_NUMBER: _ClassVar[int]
    PART_FIELD_NUMBER: _ClassVar[int]
    offset: int
    history: _containers.RepeatedCompositeFieldContainer[EpochStart]
    log_start: int
    needs_snapshot: bool
    knows_spans: bool
    copy: int
    part: int
    def __init__(self, offset: _Optional[int] = ..., history: _Optional[_Iterable[_Union[EpochStart, _Mapping]]] = ..., log_start: _Optional[int] = ..., needs_snapshot: _Optional[bool] = ..., knows_spans: _Optional[bool] = ..., copy: _Optional[int] = ..., part: _Optional[int] = ...) -> None: ...

class EpochStart(_message.Message):
    __slots__ = ("epoch", "start")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    start: int
    def __init__(self, epoch: _Optional[int] = ..., start: _Optional[int] = ...) -> None: ...

class Append(_message.Message):
    __slots__ = ("slot", "epoch", "previous", "offset", "rows", "committed", "history", "repair", "probe", "incarnation", "ver", "origin_epoch")
    SLOT_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    ROWS_FIELD_NUMBER: _ClassVar[int]
    COMMITTED_FIELD_NUMBER: _ClassVar[int]
    HISTORY_FIELD_NUMBER: _ClassVar[int]
    REPAIR_FIELD_NUMBER: _ClassVar[int]
    PROBE_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    VER_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_EPOCH_FIELD_NUMBER: _ClassVar[int]
    slot: int
    epoch: int
    previous: int
    offset: int
    rows: bytes
    committed: int
    history: _containers.RepeatedCompositeFieldContainer[EpochStart]
    repair: bool
    probe: int
    incarnation: int
    ver: int
    origin_epoch: int
    def __init__(self, slot: _Optional[int] = ..., epoch: _Optional[int] = ..., previous: _Optional[int] = ..., offset: _Optional[int] = ..., rows: _Optional[bytes] = ..., committed: _Optional[int] = ..., history: _Optional[_Iterable[_Union[EpochStart, _Mapping]]] = ..., repair: _Optional[bool] = ..., probe: _Optional[int] = ..., incarnation: _Optional[int] = ..., ver: _Optional[int] = ..., origin_epoch: _Optional[int] = ...) -> None: ...

class AppendAck(_message.Message):
    __slots__ = ("slot", "epoch", "offset", "result", "position", "probe", "keys", "incarnation", "differs", "has_no_later_rows")
    class Result(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        ACCEPTED: _ClassVar[AppendAck.Result]
        STALE_EPOCH: _ClassVar[AppendAck.Result]
        MISMATCH: _ClassVar[AppendAck.Result]
        FAILED: _ClassVar[AppendAck.Result]
        PROBED: _ClassVar[AppendAck.Result]
        PART_STORED: _ClassVar[AppendAck.Result]
    ACCEPTED: AppendAck.Result
    STALE_EPOCH: AppendAck.Result
    MISMATCH: AppendAck.Result
    FAILED: AppendAck.Result
    PROBED: AppendAck.Result
    PART_STORED: AppendAck.Result
    SLOT_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    RESULT_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    PROBE_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    DIFFERS_FIELD_NUMBER: _ClassVar[int]
    HAS_NO_LATER_ROWS_FIELD_NUMBER: _ClassVar[int]
    slot: int
    epoch: int
    offset: int
    result: AppendAck.Result
    position: Position
    probe: int
    keys: bytes
    incarnation: int
    differs: bool
    has_no_later_rows: bool
    def __init__(self, slot: _Optional[int] = ..., epoch: _Optional[int] = ..., offset: _Optional[int] = ..., result: _Optional[_Union[AppendAck.Result, str]] = ..., position: _Optional[_Union[Position, _Mapping]] = ..., probe: _Optional[int] = ..., keys: _Optional[bytes] = ..., incarnation: _Optional[int] = ..., differs: _Optional[bool] = ..., has_no_later_rows: _Optional[bool] = ...) -> None: ...

class CopyRows(_message.Message):
    __slots__ = ("slot", "epoch", "copy", "part", "first", "last", "rows", "keeps_rows", "offset", "span", "digest", "size", "has_only_keys")
    SLOT_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    COPY_FIELD_NUMBER: _ClassVar[int]
    PART_FIELD_NUMBER: _ClassVar[int]
    FIRST_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    ROWS_FIELD_NUMBER: _ClassVar[int]
    KEEPS_ROWS_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    SPAN_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    HAS_ONLY_KEYS_FIELD_NUMBER: _ClassVar[int]
    slot: int
    epoch: int
    copy: int
    part: int
    first: bool
    last: bool
    rows: bytes
    keeps_rows: bool
    offset: int
    span: Span
    digest: bytes
    size: int
    has_only_keys: bool
    def __init__(self, slot: _Optional[int] = ..., epoch: _Optional[int] = ..., copy: _Optional[int] = ..., part: _Optional[int] = ..., first: _Optional[bool] = ..., last: _Optional[bool] = ..., rows: _Optional[bytes] = ..., keeps_rows: _Optional[bool] = ..., offset: _Optional[int] = ..., span: _Optional[_Union[Span, _Mapping]] = ..., digest: _Optional[bytes] = ..., size: _Optional[int] = ..., has_only_keys: _Optional[bool] = ...) -> None: ...

class Span(_message.Message):
    __slots__ = ("first_table", "start", "last_table", "stop")
    FIRST_TABLE_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    LAST_TABLE_FIELD_NUMBER: _ClassVar[int]
    STOP_FIELD_NUMBER: _ClassVar[int]
    first_table: int
    start: bytes
    last_table: int
    stop: bytes
    def __init__(self, first_table: _Optional[int] = ..., start: _Optional[bytes] = ..., last_table: _Optional[int] = ..., stop: _Optional[bytes] = ...) -> None: ...

class Release(_message.Message):
    __slots__ = ("slot", "ver", "epoch", "offset", "is_confirmed")
    SLOT_FIELD_NUMBER: _ClassVar[int]
    VER_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    IS_CONFIRMED_FIELD_NUMBER: _ClassVar[int]
    slot: int
    ver: int
    epoch: int
    offset: int
    is_confirmed: bool
    def __init__(self, slot: _Optional[int] = ..., ver: _Optional[int] = ..., epoch: _Optional[int] = ..., offset: _Optional[int] = ..., is_confirmed: _Optional[bool] = ...) -> None: ...

class Promise(_message.Message):
    __slots__ = ("asked_s", "length_s", "run", "rev", "is_given")
    ASKED_S_FIELD_NUMBER: _ClassVar[int]
    LENGTH_S_FIELD_NUMBER: _ClassVar[int]
    RUN_FIELD_NUMBER: _ClassVar[int]
    REV_FIELD_NUMBER: _ClassVar[int]
    IS_GIVEN_FIELD_NUMBER: _ClassVar[int]
    asked_s: float
    length_s: float
    run: int
    rev: int
    is_given: bool
    def __init__(self, asked_s: _Optional[float] = ..., length_s: _Optional[float] = ..., run: _Optional[int] = ..., rev: _Optional[int] = ..., is_given: _Optional[bool] = ...) -> None: ...

class ClientGone(_message.Message):
    __slots__ = ("client",)
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    client: int
    def __init__(self, client: _Optional[int] = ...) -> None: ...

class Interest(_message.Message):
    __slots__ = ("subject", "queue", "count", "first")
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    FIRST_FIELD_NUMBER: _ClassVar[int]
    subject: bytes
    queue: bytes
    count: int
    first: bool
    def __init__(self, subject: _Optional[bytes] = ..., queue: _Optional[bytes] = ..., count: _Optional[int] = ..., first: _Optional[bool] = ...) -> None: ...

class CoreMessage(_message.Message):
    __slots__ = ("subject", "reply_to", "header", "payload", "queues", "plain")
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    REPLY_TO_FIELD_NUMBER: _ClassVar[int]
    HEADER_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    QUEUES_FIELD_NUMBER: _ClassVar[int]
    PLAIN_FIELD_NUMBER: _ClassVar[int]
    subject: bytes
    reply_to: bytes
    header: bytes
    payload: bytes
    queues: _containers.RepeatedScalarFieldContainer[bytes]
    plain: bool
    def __init__(self, subject: _Optional[bytes] = ..., reply_to: _Optional[bytes] = ..., header: _Optional[bytes] = ..., payload: _Optional[bytes] = ..., queues: _Optional[_Iterable[bytes]] = ..., plain: _Optional[bool] = ...) -> None: ...

class RemoteSub(_message.Message):
    __slots__ = ("sub", "client", "slot", "subject", "queue", "gone", "dialect", "client_name", "mailbox", "after", "closed", "flushed", "account")
    SUB_FIELD_NUMBER: _ClassVar[int]
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    SLOT_FIELD_NUMBER: _ClassVar[int]
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    GONE_FIELD_NUMBER: _ClassVar[int]
    DIALECT_FIELD_NUMBER: _ClassVar[int]
    CLIENT_NAME_FIELD_NUMBER: _ClassVar[int]
    MAILBOX_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    CLOSED_FIELD_NUMBER: _ClassVar[int]
    FLUSHED_FIELD_NUMBER: _ClassVar[int]
    ACCOUNT_FIELD_NUMBER: _ClassVar[int]
    sub: int
    client: int
    slot: int
    subject: bytes
    queue: bytes
    gone: bool
    dialect: int
    client_name: str
    mailbox: int
    after: _containers.RepeatedScalarFieldContainer[int]
    closed: bool
    flushed: int
    account: str
    def __init__(self, sub: _Optional[int] = ..., client: _Optional[int] = ..., slot: _Optional[int] = ..., subject: _Optional[bytes] = ..., queue: _Optional[bytes] = ..., gone: _Optional[bool] = ..., dialect: _Optional[int] = ..., client_name: _Optional[str] = ..., mailbox: _Optional[int] = ..., after: _Optional[_Iterable[int]] = ..., closed: _Optional[bool] = ..., flushed: _Optional[int] = ..., account: _Optional[str] = ...) -> None: ...

class Pushed(_message.Message):
    __slots__ = ("sub", "subject", "header", "payload", "mailbox", "tier", "msg_id", "offset", "over")
    SUB_FIELD_NUMBER: _ClassVar[int]
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    HEADER_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    MAILBOX_FIELD_NUMBER: _ClassVar[int]
    TIER_FIELD_NUMBER: _ClassVar[int]
    MSG_ID_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    OVER_FIELD_NUMBER: _ClassVar[int]
    sub: int
    subject: bytes
    header: bytes
    payload: bytes
    mailbox: int
    tier: int
    msg_id: int
    offset: int
    over: bool
    def __init__(self, sub: _Optional[int] = ..., subject: _Optional[bytes] = ..., header: _Optional[bytes] = ..., payload: _Optional[bytes] = ..., mailbox: _Optional[int] = ..., tier: _Optional[int] = ..., msg_id: _Optional[int] = ..., offset: _Optional[int] = ..., over: _Optional[bool] = ...) -> None: ...

class PushCredit(_message.Message):
    __slots__ = ("sub", "received", "flushed", "ready")
    SUB_FIELD_NUMBER: _ClassVar[int]
    RECEIVED_FIELD_NUMBER: _ClassVar[int]
    FLUSHED_FIELD_NUMBER: _ClassVar[int]
    READY_FIELD_NUMBER: _ClassVar[int]
    sub: int
    received: int
    flushed: int
    ready: bool
    def __init__(self, sub: _Optional[int] = ..., received: _Optional[int] = ..., flushed: _Optional[int] = ..., ready: _Optional[bool] = ...) -> None: ...

class Discover(_message.Message):
    __slots__ = ("request", "kind", "body", "mode", "depth", "newest", "documents", "frequencies", "space", "vectors", "names", "scores", "brief", "needed", "user", "sight", "lengths")
    class Kind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        WEIGH: _ClassVar[Discover.Kind]
        RANK: _ClassVar[Discover.Kind]
        SHOW: _ClassVar[Discover.Kind]
        FIND: _ClassVar[Discover.Kind]
        REPORT: _ClassVar[Discover.Kind]
        UNREGISTER: _ClassVar[Discover.Kind]
        OWNER: _ClassVar[Discover.Kind]
        FIT: _ClassVar[Discover.Kind]
    WEIGH: Discover.Kind
    RANK: Discover.Kind
    SHOW: Discover.Kind
    FIND: Discover.Kind
    REPORT: Discover.Kind
    UNREGISTER: Discover.Kind
    OWNER: Discover.Kind
    FIT: Discover.Kind
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    BODY_FIELD_NUMBER: _ClassVar[int]
    MODE_FIELD_NUMBER: _ClassVar[int]
    DEPTH_FIELD_NUMBER: _ClassVar[int]
    NEWEST_FIELD_NUMBER: _ClassVar[int]
    DOCUMENTS_FIELD_NUMBER: _ClassVar[int]
    FREQUENCIES_FIELD_NUMBER: _ClassVar[int]
    SPACE_FIELD_NUMBER: _ClassVar[int]
    VECTORS_FIELD_NUMBER: _ClassVar[int]
    NAMES_FIELD_NUMBER: _ClassVar[int]
    SCORES_FIELD_NUMBER: _ClassVar[int]
    BRIEF_FIELD_NUMBER: _ClassVar[int]
    NEEDED_FIELD_NUMBER: _ClassVar[int]
    USER_FIELD_NUMBER: _ClassVar[int]
    SIGHT_FIELD_NUMBER: _ClassVar[int]
    LENGTHS_FIELD_NUMBER: _ClassVar[int]
    request: int
    kind: Discover.Kind
    body: bytes
    mode: str
    depth: int
    newest: int
    documents: int
    frequencies: _containers.RepeatedScalarFieldContainer[int]
    space: str
    vectors: bytes
    names: _containers.RepeatedScalarFieldContainer[str]
    scores: _containers.RepeatedScalarFieldContainer[float]
    brief: bool
    needed: int
    user: str
    sight: bytes
    lengths: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, request: _Optional[int] = ..., kind: _Optional[_Union[Discover.Kind, str]] = ..., body: _Optional[bytes] = ..., mode: _Optional[str] = ..., depth: _Optional[int] = ..., newest: _Optional[int] = ..., documents: _Optional[int] = ..., frequencies: _Optional[_Iterable[int]] = ..., space: _Optional[str] = ..., vectors: _Optional[bytes] = ..., names: _Optional[_Iterable[str]] = ..., scores: _Optional[_Iterable[float]] = ..., brief: _Optional[bool] = ..., needed: _Optional[int] = ..., user: _Optional[str] = ..., sight: _Optional[bytes] = ..., lengths: _Optional[_Iterable[int]] = ...) -> None: ...

class Discovered(_message.Message):
    __slots__ = ("request", "error", "text", "slots", "documents", "frequencies", "names", "scores", "orders", "complete", "total", "mode", "newest", "loading", "items", "sizes", "lengths", "knows_sight")
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    SLOTS_FIELD_NUMBER: _ClassVar[int]
    DOCUMENTS_FIELD_NUMBER: _ClassVar[int]
    FREQUENCIES_FIELD_NUMBER: _ClassVar[int]
    NAMES_FIELD_NUMBER: _ClassVar[int]
    SCORES_FIELD_NUMBER: _ClassVar[int]
    ORDERS_FIELD_NUMBER: _ClassVar[int]
    COMPLETE_FIELD_NUMBER: _ClassVar[int]
    TOTAL_FIELD_NUMBER: _ClassVar[int]
    MODE_FIELD_NUMBER: _ClassVar[int]
    NEWEST_FIELD_NUMBER: _ClassVar[int]
    LOADING_FIELD_NUMBER: _ClassVar[int]
    ITEMS_FIELD_NUMBER: _ClassVar[int]
    SIZES_FIELD_NUMBER: _ClassVar[int]
    LENGTHS_FIELD_NUMBER: _ClassVar[int]
    KNOWS_SIGHT_FIELD_NUMBER: _ClassVar[int]
    request: int
    error: str
    text: str
    slots: bytes
    documents: int
    frequencies: _containers.RepeatedScalarFieldContainer[int]
    names: _containers.RepeatedScalarFieldContainer[str]
    scores: _containers.RepeatedScalarFieldContainer[float]
    orders: _containers.RepeatedScalarFieldContainer[int]
    complete: bool
    total: int
    mode: str
    newest: int
    loading: bool
    items: _containers.RepeatedScalarFieldContainer[bytes]
    sizes: _containers.RepeatedScalarFieldContainer[int]
    lengths: _containers.RepeatedScalarFieldContainer[int]
    knows_sight: bool
    def __init__(self, request: _Optional[int] = ..., error: _Optional[str] = ..., text: _Optional[str] = ..., slots: _Optional[bytes] = ..., documents: _Optional[int] = ..., frequencies: _Optional[_Iterable[int]] = ..., names: _Optional[_Iterable[str]] = ..., scores: _Optional[_Iterable[float]] = ..., orders: _Optional[_Iterable[int]] = ..., complete: _Optional[bool] = ..., total: _Optional[int] = ..., mode: _Optional[str] = ..., newest: _Optional[int] = ..., loading: _Optional[bool] = ..., items: _Optional[_Iterable[bytes]] = ..., sizes: _Optional[_Iterable[int]] = ..., lengths: _Optional[_Iterable[int]] = ..., knows_sight: _Optional[bool] = ...) -> None: ...
