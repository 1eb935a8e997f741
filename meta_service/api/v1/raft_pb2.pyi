from meta_service.api.v1 import meta_pb2 as _meta_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Challenge(_message.Message):
    __slots__ = ("version", "nonce", "process")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    NONCE_FIELD_NUMBER: _ClassVar[int]
    PROCESS_FIELD_NUMBER: _ClassVar[int]
    version: int
    nonce: bytes
    process: bytes
    def __init__(self, version: _Optional[int] = ..., nonce: _Optional[bytes] = ..., process: _Optional[bytes] = ...) -> None: ...

class Hello(_message.Message):
    __slots__ = ("version", "cluster", "sender", "receiver", "nonce", "blank", "cluster_id", "mac", "feature_level", "term", "last_term", "last_index", "commit_term", "commit_index", "process", "members", "samples", "introduction", "token_mac", "is_notice")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    SENDER_FIELD_NUMBER: _ClassVar[int]
    RECEIVER_FIELD_NUMBER: _ClassVar[int]
    NONCE_FIELD_NUMBER: _ClassVar[int]
    BLANK_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    MAC_FIELD_NUMBER: _ClassVar[int]
    FEATURE_LEVEL_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    LAST_TERM_FIELD_NUMBER: _ClassVar[int]
    LAST_INDEX_FIELD_NUMBER: _ClassVar[int]
    COMMIT_TERM_FIELD_NUMBER: _ClassVar[int]
    COMMIT_INDEX_FIELD_NUMBER: _ClassVar[int]
    PROCESS_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    SAMPLES_FIELD_NUMBER: _ClassVar[int]
    INTRODUCTION_FIELD_NUMBER: _ClassVar[int]
    TOKEN_MAC_FIELD_NUMBER: _ClassVar[int]
    IS_NOTICE_FIELD_NUMBER: _ClassVar[int]
    version: int
    cluster: str
    sender: str
    receiver: str
    nonce: bytes
    blank: bool
    cluster_id: bytes
    mac: bytes
    feature_level: int
    term: int
    last_term: int
    last_index: int
    commit_term: int
    commit_index: int
    process: bytes
    members: _containers.RepeatedScalarFieldContainer[str]
    samples: _containers.RepeatedCompositeFieldContainer[Sample]
    introduction: bytes
    token_mac: bytes
    is_notice: bool
    def __init__(self, version: _Optional[int] = ..., cluster: _Optional[str] = ..., sender: _Optional[str] = ..., receiver: _Optional[str] = ..., nonce: _Optional[bytes] = ..., blank: _Optional[bool] = ..., cluster_id: _Optional[bytes] = ..., mac: _Optional[bytes] = ..., feature_level: _Optional[int] = ..., term: _Optional[int] = ..., last_term: _Optional[int] = ..., last_index: _Optional[int] = ..., commit_term: _Optional[int] = ..., commit_index: _Optional[int] = ..., process: _Optional[bytes] = ..., members: _Optional[_Iterable[str]] = ..., samples: _Optional[_Iterable[_Union[Sample, _Mapping]]] = ..., introduction: _Optional[bytes] = ..., token_mac: _Optional[bytes] = ..., is_notice: _Optional[bool] = ...) -> None: ...

class Sample(_message.Message):
    __slots__ = ("index", "term", "checksum")
    INDEX_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    CHECKSUM_FIELD_NUMBER: _ClassVar[int]
    index: int
    term: int
    checksum: int
    def __init__(self, index: _Optional[int] = ..., term: _Optional[int] = ..., checksum: _Optional[int] = ...) -> None: ...

class Welcome(_message.Message):
    __slots__ = ("mac", "version")
    MAC_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    mac: bytes
    version: int
    def __init__(self, mac: _Optional[bytes] = ..., version: _Optional[int] = ...) -> None: ...

class Frame(_message.Message):
    __slots__ = ("append", "appended", "request_vote", "vote", "pre_vote", "pre_vote_granted", "timeout_now")
    APPEND_FIELD_NUMBER: _ClassVar[int]
    APPENDED_FIELD_NUMBER: _ClassVar[int]
    REQUEST_VOTE_FIELD_NUMBER: _ClassVar[int]
    VOTE_FIELD_NUMBER: _ClassVar[int]
    PRE_VOTE_FIELD_NUMBER: _ClassVar[int]
    PRE_VOTE_GRANTED_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_NOW_FIELD_NUMBER: _ClassVar[int]
    append: AppendEntries
    appended: Appended
    request_vote: RequestVote
    vote: Vote
    pre_vote: PreVote
    pre_vote_granted: PreVoteGranted
    timeout_now: TimeoutNow
    def __init__(self, append: _Optional[_Union[AppendEntries, _Mapping]] = ..., appended: _Optional[_Union[Appended, _Mapping]] = ..., request_vote: _Optional[_Union[RequestVote, _Mapping]] = ..., vote: _Optional[_Union[Vote, _Mapping]] = ..., pre_vote: _Optional[_Union[PreVote, _Mapping]] = ..., pre_vote_granted: _Optional[_Union[PreVoteGranted, _Mapping]] = ..., timeout_now: _Optional[_Union[TimeoutNow, _Mapping]] = ...) -> None: ...

class Entry(_message.Message):
    __slots__ = ("term", "command")
    TERM_FIELD_NUMBER: _ClassVar[int]
    COMMAND_FIELD_NUMBER: _ClassVar[int]
    term: int
    command: bytes
    def __init__(self, term: _Optional[int] = ..., command: _Optional[bytes] = ...) -> None: ...

class AppendEntries(_message.Message):
    __slots__ = ("term", "commit_index", "last_index", "prev_index", "prev_term", "entries", "snapshot", "members", "roster", "round")
    TERM_FIELD_NUMBER: _ClassVar[int]
    COMMIT_INDEX_FIELD_NUMBER: _ClassVar[int]
    LAST_INDEX_FIELD_NUMBER: _ClassVar[int]
    PREV_INDEX_FIELD_NUMBER: _ClassVar[int]
    PREV_TERM_FIELD_NUMBER: _ClassVar[int]
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    ROSTER_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    term: int
    commit_index: int
    last_index: int
    prev_index: int
    prev_term: int
    entries: _containers.RepeatedCompositeFieldContainer[Entry]
    snapshot: SnapshotChunk
    members: _containers.RepeatedCompositeFieldContainer[MemberList]
    roster: bytes
    round: int
    def __init__(self, term: _Optional[int] = ..., commit_index: _Optional[int] = ..., last_index: _Optional[int] = ..., prev_index: _Optional[int] = ..., prev_term: _Optional[int] = ..., entries: _Optional[_Iterable[_Union[Entry, _Mapping]]] = ..., snapshot: _Optional[_Union[SnapshotChunk, _Mapping]] = ..., members: _Optional[_Iterable[_Union[MemberList, _Mapping]]] = ..., roster: _Optional[bytes] = ..., round: _Optional[int] = ...) -> None: ...

class MemberList(_message.Message):
    __slots__ = ("names",)
    NAMES_FIELD_NUMBER: _ClassVar[int]
    names: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, names: _Optional[_Iterable[str]] = ...) -> None: ...

class Appended(_message.Message):
    __slots__ = ("term", "next_index", "reset", "success", "round")
    TERM_FIELD_NUMBER: _ClassVar[int]
    NEXT_INDEX_FIELD_NUMBER: _ClassVar[int]
    RESET_FIELD_NUMBER: _ClassVar[int]
    SUCCESS_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    term: int
    next_index: int
    reset: bool
    success: bool
    round: int
    def __init__(self, term: _Optional[int] = ..., next_index: _Optional[int] = ..., reset: _Optional[bool] = ..., success: _Optional[bool] = ..., round: _Optional[int] = ...) -> None: ...

class RequestVote(_message.Message):
    __slots__ = ("term", "last_index", "last_term")
    TERM_FIELD_NUMBER: _ClassVar[int]
    LAST_INDEX_FIELD_NUMBER: _ClassVar[int]
    LAST_TERM_FIELD_NUMBER: _ClassVar[int]
    term: int
    last_index: int
    last_term: int
    def __init__(self, term: _Optional[int] = ..., last_index: _Optional[int] = ..., last_term: _Optional[int] = ...) -> None: ...

class Vote(_message.Message):
    __slots__ = ("term",)
    TERM_FIELD_NUMBER: _ClassVar[int]
    term: int
    def __init__(self, term: _Optional[int] = ...) -> None: ...

class PreVote(_message.Message):
    __slots__ = ("term", "last_index", "last_term")
    TERM_FIELD_NUMBER: _ClassVar[int]
    LAST_INDEX_FIELD_NUMBER: _ClassVar[int]
    LAST_TERM_FIELD_NUMBER: _ClassVar[int]
    term: int
    last_index: int
    last_term: int
    def __init__(self, term: _Optional[int] = ..., last_index: _Optional[int] = ..., last_term: _Optional[int] = ...) -> None: ...

class PreVoteGranted(_message.Message):
    __slots__ = ("term",)
    TERM_FIELD_NUMBER: _ClassVar[int]
    term: int
    def __init__(self, term: _Optional[int] = ...) -> None: ...

class TimeoutNow(_message.Message):
    __slots__ = ("term",)
    TERM_FIELD_NUMBER: _ClassVar[int]
    term: int
    def __init__(self, term: _Optional[int] = ...) -> None: ...

class SnapshotChunk(_message.Message):
    __slots__ = ("index", "number", "last", "rows", "entries", "row_count", "checksum")
    INDEX_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    ROWS_FIELD_NUMBER: _ClassVar[int]
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    ROW_COUNT_FIELD_NUMBER: _ClassVar[int]
    CHECKSUM_FIELD_NUMBER: _ClassVar[int]
    index: int
    number: int
    last: bool
    rows: _containers.RepeatedCompositeFieldContainer[SnapshotRow]
    entries: _containers.RepeatedCompositeFieldContainer[Entry]
    row_count: int
    checksum: int
    def __init__(self, index: _Optional[int] = ..., number: _Optional[int] = ..., last: _Optional[bool] = ..., rows: _Optional[_Iterable[_Union[SnapshotRow, _Mapping]]] = ..., entries: _Optional[_Iterable[_Union[Entry, _Mapping]]] = ..., row_count: _Optional[int] = ..., checksum: _Optional[int] = ...) -> None: ...

class SnapshotRow(_message.Message):
    __slots__ = ("table", "key", "value")
    TABLE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    table: int
    key: bytes
    value: bytes
    def __init__(self, table: _Optional[int] = ..., key: _Optional[bytes] = ..., value: _Optional[bytes] = ...) -> None: ...

class MetaCommand(_message.Message):
    __slots__ = ("version", "client", "seq", "now_ms", "run", "barrier", "found", "register", "fence", "alter_isr", "offsets", "assign", "drain", "forget", "transfer", "start_move", "finish_move", "cancel_move", "unclean_elect", "configure", "elect", "depose", "positions", "reshape", "learn", "rebuild", "raise_level", "declare_lost")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    SEQ_FIELD_NUMBER: _ClassVar[int]
    NOW_MS_FIELD_NUMBER: _ClassVar[int]
    RUN_FIELD_NUMBER: _ClassVar[int]
    BARRIER_FIELD_NUMBER: _ClassVar[int]
    FOUND_FIELD_NUMBER: _ClassVar[int]
    REGISTER_FIELD_NUMBER: _ClassVar[int]
    FENCE_FIELD_NUMBER: _ClassVar[int]
    ALTER_ISR_FIELD_NUMBER: _ClassVar[int]
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    ASSIGN_FIELD_NUMBER: _ClassVar[int]
    DRAIN_FIELD_NUMBER: _ClassVar[int]
    FORGET_FIELD_NUMBER: _ClassVar[int]
    TRANSFER_FIELD_NUMBER: _ClassVar[int]
    START_MOVE_FIELD_NUMBER: _ClassVar[int]
    FINISH_MOVE_FIELD_NUMBER: _ClassVar[int]
    CANCEL_MOVE_FIELD_NUMBER: _ClassVar[int]
    UNCLEAN_ELECT_FIELD_NUMBER: _ClassVar[int]
    CONFIGURE_FIELD_NUMBER: _ClassVar[int]
    ELECT_FIELD_NUMBER: _ClassVar[int]
    DEPOSE_FIELD_NUMBER: _ClassVar[int]
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    RESHAPE_FIELD_NUMBER: _ClassVar[int]
    LEARN_FIELD_NUMBER: _ClassVar[int]
    REBUILD_FIELD_NUMBER: _ClassVar[int]
    RAISE_LEVEL_FIELD_NUMBER: _ClassVar[int]
    DECLARE_LOST_FIELD_NUMBER: _ClassVar[int]
    version: int
    client: str
    seq: int
    now_ms: int
    run: int
    barrier: Barrier
    found: Found
    register: _meta_pb2.RegisterRequest
    fence: Fence
    alter_isr: _meta_pb2.AlterIsrRequest
    offsets: _meta_pb2.CommitOffsetsRequest
    assign: Assign
    drain: _meta_pb2.Drain
    forget: _meta_pb2.ForgetBroker
    transfer: _meta_pb2.TransferPrimary
    start_move: _meta_pb2.StartMove
    finish_move: _meta_pb2.FinishMove
    cancel_move: _meta_pb2.CancelMove
    unclean_elect: _meta_pb2.UncleanElect
    configure: _meta_pb2.Configure
    elect: Elect
    depose: Depose
    positions: _meta_pb2.PositionsRequest
    reshape: _meta_pb2.Reshape
    learn: _meta_pb2.KnownView
    rebuild: _meta_pb2.Rebuild
    raise_level: RaiseLevel
    declare_lost: DeclareLost
    def __init__(self, version: _Optional[int] = ..., client: _Optional[str] = ..., seq: _Optional[int] = ..., now_ms: _Optional[int] = ..., run: _Optional[int] = ..., barrier: _Optional[_Union[Barrier, _Mapping]] = ..., found: _Optional[_Union[Found, _Mapping]] = ..., register: _Optional[_Union[_meta_pb2.RegisterRequest, _Mapping]] = ..., fence: _Optional[_Union[Fence, _Mapping]] = ..., alter_isr: _Optional[_Union[_meta_pb2.AlterIsrRequest, _Mapping]] = ..., offsets: _Optional[_Union[_meta_pb2.CommitOffsetsRequest, _Mapping]] = ..., assign: _Optional[_Union[Assign, _Mapping]] = ..., drain: _Optional[_Union[_meta_pb2.Drain, _Mapping]] = ..., forget: _Optional[_Union[_meta_pb2.ForgetBroker, _Mapping]] = ..., transfer: _Optional[_Union[_meta_pb2.TransferPrimary, _Mapping]] = ..., start_move: _Optional[_Union[_meta_pb2.StartMove, _Mapping]] = ..., finish_move: _Optional[_Union[_meta_pb2.FinishMove, _Mapping]] = ..., cancel_move: _Optional[_Union[_meta_pb2.CancelMove, _Mapping]] = ..., unclean_elect: _Optional[_Union[_meta_pb2.UncleanElect, _Mapping]] = ..., configure: _Optional[_Union[_meta_pb2.Configure, _Mapping]] = ..., elect: _Optional[_Union[Elect, _Mapping]] = ..., depose: _Optional[_Union[Depose, _Mapping]] = ..., positions: _Optional[_Union[_meta_pb2.PositionsRequest, _Mapping]] = ..., reshape: _Optional[_Union[_meta_pb2.Reshape, _Mapping]] = ..., learn: _Optional[_Union[_meta_pb2.KnownView, _Mapping]] = ..., rebuild: _Optional[_Union[_meta_pb2.Rebuild, _Mapping]] = ..., raise_level: _Optional[_Union[RaiseLevel, _Mapping]] = ..., declare_lost: _Optional[_Union[DeclareLost, _Mapping]] = ...) -> None: ...

class Barrier(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Found(_message.Message):
    __slots__ = ("cluster_id", "slots", "replication_factor", "min_in_sync", "rebuild_after_s")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    SLOTS_FIELD_NUMBER: _ClassVar[int]
    REPLICATION_FACTOR_FIELD_NUMBER: _ClassVar[int]
    MIN_IN_SYNC_FIELD_NUMBER: _ClassVar[int]
    REBUILD_AFTER_S_FIELD_NUMBER: _ClassVar[int]
    cluster_id: bytes
    slots: int
    replication_factor: int
    min_in_sync: int
    rebuild_after_s: int
    def __init__(self, cluster_id: _Optional[bytes] = ..., slots: _Optional[int] = ..., replication_factor: _Optional[int] = ..., min_in_sync: _Optional[int] = ..., rebuild_after_s: _Optional[int] = ...) -> None: ...

class RaiseLevel(_message.Message):
    __slots__ = ("level", "incarnations")
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    INCARNATIONS_FIELD_NUMBER: _ClassVar[int]
    level: int
    incarnations: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, level: _Optional[int] = ..., incarnations: _Optional[_Iterable[int]] = ...) -> None: ...

class DeclareLost(_message.Message):
    __slots__ = ("node", "incarnation", "is_full")
    NODE_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    IS_FULL_FIELD_NUMBER: _ClassVar[int]
    node: str
    incarnation: int
    is_full: bool
    def __init__(self, node: _Optional[str] = ..., incarnation: _Optional[int] = ..., is_full: _Optional[bool] = ...) -> None: ...

class Fence(_message.Message):
    __slots__ = ("node", "incarnation")
    NODE_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    node: str
    incarnation: int
    def __init__(self, node: _Optional[str] = ..., incarnation: _Optional[int] = ...) -> None: ...

class Depose(_message.Message):
    __slots__ = ("node", "incarnation", "hold_ms")
    NODE_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    HOLD_MS_FIELD_NUMBER: _ClassVar[int]
    node: str
    incarnation: int
    hold_ms: int
    def __init__(self, node: _Optional[str] = ..., incarnation: _Optional[int] = ..., hold_ms: _Optional[int] = ...) -> None: ...

class Assign(_message.Message):
    __slots__ = ("assignments",)
    ASSIGNMENTS_FIELD_NUMBER: _ClassVar[int]
    assignments: _containers.RepeatedCompositeFieldContainer[Assignment]
    def __init__(self, assignments: _Optional[_Iterable[_Union[Assignment, _Mapping]]] = ...) -> None: ...

class Assignment(_message.Message):
    __slots__ = ("slot", "epoch", "ver", "replicas", "slots_after")
    SLOT_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    VER_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    SLOTS_AFTER_FIELD_NUMBER: _ClassVar[int]
    slot: int
    epoch: int
    ver: int
    replicas: _containers.RepeatedScalarFieldContainer[str]
    slots_after: int
    def __init__(self, slot: _Optional[int] = ..., epoch: _Optional[int] = ..., ver: _Optional[int] = ..., replicas: _Optional[_Iterable[str]] = ..., slots_after: _Optional[int] = ...) -> None: ...

class Elect(_message.Message):
    __slots__ = ("slot", "epoch", "ver", "hold_ms")
    SLOT_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    VER_FIELD_NUMBER: _ClassVar[int]
    HOLD_MS_FIELD_NUMBER: _ClassVar[int]
    slot: int
    epoch: int
    ver: int
    hold_ms: int
    def __init__(self, slot: _Optional[int] = ..., epoch: _Optional[int] = ..., ver: _Optional[int] = ..., hold_ms: _Optional[int] = ...) -> None: ...

class CommandResult(_message.Message):
    __slots__ = ("outcome", "text", "rev", "incarnation", "slots", "stale_slots", "behind_slots")
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    REV_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    SLOTS_FIELD_NUMBER: _ClassVar[int]
    STALE_SLOTS_FIELD_NUMBER: _ClassVar[int]
    BEHIND_SLOTS_FIELD_NUMBER: _ClassVar[int]
    outcome: _meta_pb2.Outcome
    text: str
    rev: int
    incarnation: int
    slots: _containers.RepeatedCompositeFieldContainer[_meta_pb2.SlotResult]
    stale_slots: _containers.RepeatedScalarFieldContainer[int]
    behind_slots: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, outcome: _Optional[_Union[_meta_pb2.Outcome, str]] = ..., text: _Optional[str] = ..., rev: _Optional[int] = ..., incarnation: _Optional[int] = ..., slots: _Optional[_Iterable[_Union[_meta_pb2.SlotResult, _Mapping]]] = ..., stale_slots: _Optional[_Iterable[int]] = ..., behind_slots: _Optional[_Iterable[int]] = ...) -> None: ...

class Remembered(_message.Message):
    __slots__ = ("seq", "rev", "result")
    SEQ_FIELD_NUMBER: _ClassVar[int]
    REV_FIELD_NUMBER: _ClassVar[int]
    RESULT_FIELD_NUMBER: _ClassVar[int]
    seq: int
    rev: int
    result: CommandResult
    def __init__(self, seq: _Optional[int] = ..., rev: _Optional[int] = ..., result: _Optional[_Union[CommandResult, _Mapping]] = ...) -> None: ...
