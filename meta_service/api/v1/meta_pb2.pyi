from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class BrokerState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    BROKER_STATE_UNSPECIFIED: _ClassVar[BrokerState]
    ALIVE: _ClassVar[BrokerState]
    FENCED: _ClassVar[BrokerState]
    DRAINING: _ClassVar[BrokerState]

class Outcome(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    OUTCOME_UNSPECIFIED: _ClassVar[Outcome]
    OK: _ClassVar[Outcome]
    STALE: _ClassVar[Outcome]
    REFUSED: _ClassVar[Outcome]
    INVALID: _ClassVar[Outcome]
BROKER_STATE_UNSPECIFIED: BrokerState
ALIVE: BrokerState
FENCED: BrokerState
DRAINING: BrokerState
OUTCOME_UNSPECIFIED: Outcome
OK: Outcome
STALE: Outcome
REFUSED: Outcome
INVALID: Outcome

class RequestId(_message.Message):
    __slots__ = ("client", "seq")
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    SEQ_FIELD_NUMBER: _ClassVar[int]
    client: str
    seq: int
    def __init__(self, client: _Optional[str] = ..., seq: _Optional[int] = ...) -> None: ...

class ViewVersion(_message.Message):
    __slots__ = ("number", "run", "rev")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    RUN_FIELD_NUMBER: _ClassVar[int]
    REV_FIELD_NUMBER: _ClassVar[int]
    number: int
    run: int
    rev: int
    def __init__(self, number: _Optional[int] = ..., run: _Optional[int] = ..., rev: _Optional[int] = ...) -> None: ...

class Broker(_message.Message):
    __slots__ = ("id", "incarnation", "disk_id", "peer_address", "client_address", "zone", "weight", "state", "drain", "mod_rev", "feature_level", "without_storage", "tls_name", "registered", "is_lost")
    ID_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    DISK_ID_FIELD_NUMBER: _ClassVar[int]
    PEER_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    CLIENT_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    ZONE_FIELD_NUMBER: _ClassVar[int]
    WEIGHT_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    DRAIN_FIELD_NUMBER: _ClassVar[int]
    MOD_REV_FIELD_NUMBER: _ClassVar[int]
    FEATURE_LEVEL_FIELD_NUMBER: _ClassVar[int]
    WITHOUT_STORAGE_FIELD_NUMBER: _ClassVar[int]
    TLS_NAME_FIELD_NUMBER: _ClassVar[int]
    REGISTERED_FIELD_NUMBER: _ClassVar[int]
    IS_LOST_FIELD_NUMBER: _ClassVar[int]
    id: str
    incarnation: int
    disk_id: bytes
    peer_address: str
    client_address: str
    zone: str
    weight: int
    state: BrokerState
    drain: bool
    mod_rev: int
    feature_level: int
    without_storage: bool
    tls_name: str
    registered: ViewVersion
    is_lost: bool
    def __init__(self, id: _Optional[str] = ..., incarnation: _Optional[int] = ..., disk_id: _Optional[bytes] = ..., peer_address: _Optional[str] = ..., client_address: _Optional[str] = ..., zone: _Optional[str] = ..., weight: _Optional[int] = ..., state: _Optional[_Union[BrokerState, str]] = ..., drain: _Optional[bool] = ..., mod_rev: _Optional[int] = ..., feature_level: _Optional[int] = ..., without_storage: _Optional[bool] = ..., tls_name: _Optional[str] = ..., registered: _Optional[_Union[ViewVersion, _Mapping]] = ..., is_lost: _Optional[bool] = ...) -> None: ...

class Slot(_message.Message):
    __slots__ = ("slot", "epoch", "ver", "primary", "replicas", "isr", "adding", "removing", "lost_disk", "hold_ms", "mod_rev", "eligible", "reports", "slots_before", "slots_after", "origin", "origin_epoch", "used", "epoch_began")
    SLOT_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    VER_FIELD_NUMBER: _ClassVar[int]
    PRIMARY_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    ISR_FIELD_NUMBER: _ClassVar[int]
    ADDING_FIELD_NUMBER: _ClassVar[int]
    REMOVING_FIELD_NUMBER: _ClassVar[int]
    LOST_DISK_FIELD_NUMBER: _ClassVar[int]
    HOLD_MS_FIELD_NUMBER: _ClassVar[int]
    MOD_REV_FIELD_NUMBER: _ClassVar[int]
    ELIGIBLE_FIELD_NUMBER: _ClassVar[int]
    REPORTS_FIELD_NUMBER: _ClassVar[int]
    SLOTS_BEFORE_FIELD_NUMBER: _ClassVar[int]
    SLOTS_AFTER_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_EPOCH_FIELD_NUMBER: _ClassVar[int]
    USED_FIELD_NUMBER: _ClassVar[int]
    EPOCH_BEGAN_FIELD_NUMBER: _ClassVar[int]
    slot: int
    epoch: int
    ver: int
    primary: str
    replicas: _containers.RepeatedScalarFieldContainer[str]
    isr: _containers.RepeatedScalarFieldContainer[str]
    adding: _containers.RepeatedScalarFieldContainer[str]
    removing: _containers.RepeatedScalarFieldContainer[str]
    lost_disk: bytes
    hold_ms: int
    mod_rev: int
    eligible: _containers.RepeatedScalarFieldContainer[str]
    reports: _containers.RepeatedCompositeFieldContainer[ReplicaReport]
    slots_before: int
    slots_after: int
    origin: bytes
    origin_epoch: int
    used: ViewVersion
    epoch_began: ViewVersion
    def __init__(self, slot: _Optional[int] = ..., epoch: _Optional[int] = ..., ver: _Optional[int] = ..., primary: _Optional[str] = ..., replicas: _Optional[_Iterable[str]] = ..., isr: _Optional[_Iterable[str]] = ..., adding: _Optional[_Iterable[str]] = ..., removing: _Optional[_Iterable[str]] = ..., lost_disk: _Optional[bytes] = ..., hold_ms: _Optional[int] = ..., mod_rev: _Optional[int] = ..., eligible: _Optional[_Iterable[str]] = ..., reports: _Optional[_Iterable[_Union[ReplicaReport, _Mapping]]] = ..., slots_before: _Optional[int] = ..., slots_after: _Optional[int] = ..., origin: _Optional[bytes] = ..., origin_epoch: _Optional[int] = ..., used: _Optional[_Union[ViewVersion, _Mapping]] = ..., epoch_began: _Optional[_Union[ViewVersion, _Mapping]] = ...) -> None: ...

class LogPosition(_message.Message):
    __slots__ = ("epoch", "offset")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    offset: int
    def __init__(self, epoch: _Optional[int] = ..., offset: _Optional[int] = ...) -> None: ...

class ReplicaReport(_message.Message):
    __slots__ = ("node", "incarnation", "position", "waited_ms")
    NODE_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    WAITED_MS_FIELD_NUMBER: _ClassVar[int]
    node: str
    incarnation: int
    position: LogPosition
    waited_ms: int
    def __init__(self, node: _Optional[str] = ..., incarnation: _Optional[int] = ..., position: _Optional[_Union[LogPosition, _Mapping]] = ..., waited_ms: _Optional[int] = ...) -> None: ...

class ClusterConfig(_message.Message):
    __slots__ = ("cluster_id", "slots", "replication_factor", "min_in_sync", "last_incarnation", "removed_rev", "mod_rev", "rebalance", "feature_level", "access", "runs", "configured", "is_rebuilding", "founding_id", "copy_bytes_per_s", "rebuild_after_s")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    SLOTS_FIELD_NUMBER: _ClassVar[int]
    REPLICATION_FACTOR_FIELD_NUMBER: _ClassVar[int]
    MIN_IN_SYNC_FIELD_NUMBER: _ClassVar[int]
    LAST_INCARNATION_FIELD_NUMBER: _ClassVar[int]
    REMOVED_REV_FIELD_NUMBER: _ClassVar[int]
    MOD_REV_FIELD_NUMBER: _ClassVar[int]
    REBALANCE_FIELD_NUMBER: _ClassVar[int]
    FEATURE_LEVEL_FIELD_NUMBER: _ClassVar[int]
    ACCESS_FIELD_NUMBER: _ClassVar[int]
    RUNS_FIELD_NUMBER: _ClassVar[int]
    CONFIGURED_FIELD_NUMBER: _ClassVar[int]
    IS_REBUILDING_FIELD_NUMBER: _ClassVar[int]
    FOUNDING_ID_FIELD_NUMBER: _ClassVar[int]
    COPY_BYTES_PER_S_FIELD_NUMBER: _ClassVar[int]
    REBUILD_AFTER_S_FIELD_NUMBER: _ClassVar[int]
    cluster_id: bytes
    slots: int
    replication_factor: int
    min_in_sync: int
    last_incarnation: int
    removed_rev: int
    mod_rev: int
    rebalance: bool
    feature_level: int
    access: str
    runs: _containers.RepeatedCompositeFieldContainer[ViewVersion]
    configured: ViewVersion
    is_rebuilding: bool
    founding_id: bytes
    copy_bytes_per_s: int
    rebuild_after_s: int
    def __init__(self, cluster_id: _Optional[bytes] = ..., slots: _Optional[int] = ..., replication_factor: _Optional[int] = ..., min_in_sync: _Optional[int] = ..., last_incarnation: _Optional[int] = ..., removed_rev: _Optional[int] = ..., mod_rev: _Optional[int] = ..., rebalance: _Optional[bool] = ..., feature_level: _Optional[int] = ..., access: _Optional[str] = ..., runs: _Optional[_Iterable[_Union[ViewVersion, _Mapping]]] = ..., configured: _Optional[_Union[ViewVersion, _Mapping]] = ..., is_rebuilding: _Optional[bool] = ..., founding_id: _Optional[bytes] = ..., copy_bytes_per_s: _Optional[int] = ..., rebuild_after_s: _Optional[int] = ...) -> None: ...

class KnownView(_message.Message):
    __slots__ = ("version", "config", "brokers", "shards")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    CONFIG_FIELD_NUMBER: _ClassVar[int]
    BROKERS_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    version: ViewVersion
    config: ClusterConfig
    brokers: _containers.RepeatedCompositeFieldContainer[Broker]
    shards: _containers.RepeatedCompositeFieldContainer[Slot]
    def __init__(self, version: _Optional[_Union[ViewVersion, _Mapping]] = ..., config: _Optional[_Union[ClusterConfig, _Mapping]] = ..., brokers: _Optional[_Iterable[_Union[Broker, _Mapping]]] = ..., shards: _Optional[_Iterable[_Union[Slot, _Mapping]]] = ...) -> None: ...

class RegisterRequest(_message.Message):
    __slots__ = ("request", "node", "disk_id", "peer_address", "client_address", "zone", "weight", "feature_level", "has_lost_data", "without_storage", "tls_name")
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    DISK_ID_FIELD_NUMBER: _ClassVar[int]
    PEER_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    CLIENT_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    ZONE_FIELD_NUMBER: _ClassVar[int]
    WEIGHT_FIELD_NUMBER: _ClassVar[int]
    FEATURE_LEVEL_FIELD_NUMBER: _ClassVar[int]
    HAS_LOST_DATA_FIELD_NUMBER: _ClassVar[int]
    WITHOUT_STORAGE_FIELD_NUMBER: _ClassVar[int]
    TLS_NAME_FIELD_NUMBER: _ClassVar[int]
    request: RequestId
    node: str
    disk_id: bytes
    peer_address: str
    client_address: str
    zone: str
    weight: int
    feature_level: int
    has_lost_data: bool
    without_storage: bool
    tls_name: str
    def __init__(self, request: _Optional[_Union[RequestId, _Mapping]] = ..., node: _Optional[str] = ..., disk_id: _Optional[bytes] = ..., peer_address: _Optional[str] = ..., client_address: _Optional[str] = ..., zone: _Optional[str] = ..., weight: _Optional[int] = ..., feature_level: _Optional[int] = ..., has_lost_data: _Optional[bool] = ..., without_storage: _Optional[bool] = ..., tls_name: _Optional[str] = ...) -> None: ...

class RegisterReply(_message.Message):
    __slots__ = ("incarnation", "rev", "lease_ms", "heartbeat_ms")
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    REV_FIELD_NUMBER: _ClassVar[int]
    LEASE_MS_FIELD_NUMBER: _ClassVar[int]
    HEARTBEAT_MS_FIELD_NUMBER: _ClassVar[int]
    incarnation: int
    rev: int
    lease_ms: int
    heartbeat_ms: int
    def __init__(self, incarnation: _Optional[int] = ..., rev: _Optional[int] = ..., lease_ms: _Optional[int] = ..., heartbeat_ms: _Optional[int] = ...) -> None: ...

class LeaveRequest(_message.Message):
    __slots__ = ("node", "incarnation")
    NODE_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    node: str
    incarnation: int
    def __init__(self, node: _Optional[str] = ..., incarnation: _Optional[int] = ...) -> None: ...

class LeaveReply(_message.Message):
    __slots__ = ("rev",)
    REV_FIELD_NUMBER: _ClassVar[int]
    rev: int
    def __init__(self, rev: _Optional[int] = ...) -> None: ...

class ReportPeerRequest(_message.Message):
    __slots__ = ("node", "incarnation", "suspect", "suspect_incarnation")
    NODE_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    SUSPECT_FIELD_NUMBER: _ClassVar[int]
    SUSPECT_INCARNATION_FIELD_NUMBER: _ClassVar[int]
    node: str
    incarnation: int
    suspect: str
    suspect_incarnation: int
    def __init__(self, node: _Optional[str] = ..., incarnation: _Optional[int] = ..., suspect: _Optional[str] = ..., suspect_incarnation: _Optional[int] = ...) -> None: ...

class ReportPeerReply(_message.Message):
    __slots__ = ("taken",)
    TAKEN_FIELD_NUMBER: _ClassVar[int]
    taken: bool
    def __init__(self, taken: _Optional[bool] = ...) -> None: ...

class GroupLag(_message.Message):
    __slots__ = ("mailbox", "address", "group", "lag", "oldest_age_ms")
    MAILBOX_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    LAG_FIELD_NUMBER: _ClassVar[int]
    OLDEST_AGE_MS_FIELD_NUMBER: _ClassVar[int]
    mailbox: int
    address: str
    group: str
    lag: int
    oldest_age_ms: int
    def __init__(self, mailbox: _Optional[int] = ..., address: _Optional[str] = ..., group: _Optional[str] = ..., lag: _Optional[int] = ..., oldest_age_ms: _Optional[int] = ...) -> None: ...

class HeartbeatRequest(_message.Message):
    __slots__ = ("node", "incarnation", "seq", "free_bytes", "offsets_waiting", "groups", "archive_fails", "clock_ms", "time_ms", "time_doubt_ms", "disk_full", "other_clusters", "lease_ms", "lost_brokers", "unlinked_brokers", "used_bytes", "spare_bytes", "feature_level", "release", "slot_sizes", "awaits_plan", "health", "policy_outages")
    NODE_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    SEQ_FIELD_NUMBER: _ClassVar[int]
    FREE_BYTES_FIELD_NUMBER: _ClassVar[int]
    OFFSETS_WAITING_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    ARCHIVE_FAILS_FIELD_NUMBER: _ClassVar[int]
    CLOCK_MS_FIELD_NUMBER: _ClassVar[int]
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    TIME_DOUBT_MS_FIELD_NUMBER: _ClassVar[int]
    DISK_FULL_FIELD_NUMBER: _ClassVar[int]
    OTHER_CLUSTERS_FIELD_NUMBER: _ClassVar[int]
    LEASE_MS_FIELD_NUMBER: _ClassVar[int]
    LOST_BROKERS_FIELD_NUMBER: _ClassVar[int]
    UNLINKED_BROKERS_FIELD_NUMBER: _ClassVar[int]
    USED_BYTES_FIELD_NUMBER: _ClassVar[int]
    SPARE_BYTES_FIELD_NUMBER: _ClassVar[int]
    FEATURE_LEVEL_FIELD_NUMBER: _ClassVar[int]
    RELEASE_FIELD_NUMBER: _ClassVar[int]
    SLOT_SIZES_FIELD_NUMBER: _ClassVar[int]
    AWAITS_PLAN_FIELD_NUMBER: _ClassVar[int]
    HEALTH_FIELD_NUMBER: _ClassVar[int]
    POLICY_OUTAGES_FIELD_NUMBER: _ClassVar[int]
    node: str
    incarnation: int
    seq: int
    free_bytes: int
    offsets_waiting: int
    groups: _containers.RepeatedCompositeFieldContainer[GroupLag]
    archive_fails: bool
    clock_ms: int
    time_ms: int
    time_doubt_ms: int
    disk_full: bool
    other_clusters: _containers.RepeatedCompositeFieldContainer[OtherCluster]
    lease_ms: int
    lost_brokers: _containers.RepeatedScalarFieldContainer[str]
    unlinked_brokers: _containers.RepeatedScalarFieldContainer[str]
    used_bytes: int
    spare_bytes: int
    feature_level: int
    release: str
    slot_sizes: _containers.RepeatedCompositeFieldContainer[SlotSize]
    awaits_plan: bool
    health: HealthReport
    policy_outages: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, node: _Optional[str] = ..., incarnation: _Optional[int] = ..., seq: _Optional[int] = ..., free_bytes: _Optional[int] = ..., offsets_waiting: _Optional[int] = ..., groups: _Optional[_Iterable[_Union[GroupLag, _Mapping]]] = ..., archive_fails: _Optional[bool] = ..., clock_ms: _Optional[int] = ..., time_ms: _Optional[int] = ..., time_doubt_ms: _Optional[int] = ..., disk_full: _Optional[bool] = ..., other_clusters: _Optional[_Iterable[_Union[OtherCluster, _Mapping]]] = ..., lease_ms: _Optional[int] = ..., lost_brokers: _Optional[_Iterable[str]] = ..., unlinked_brokers: _Optional[_Iterable[str]] = ..., used_bytes: _Optional[int] = ..., spare_bytes: _Optional[int] = ..., feature_level: _Optional[int] = ..., release: _Optional[str] = ..., slot_sizes: _Optional[_Iterable[_Union[SlotSize, _Mapping]]] = ..., awaits_plan: _Optional[bool] = ..., health: _Optional[_Union[HealthReport, _Mapping]] = ..., policy_outages: _Optional[_Iterable[str]] = ...) -> None: ...

class HealthReport(_message.Message):
    __slots__ = ("waits_s", "stuck_s", "takeover_s", "is_stopping", "stalled_slots", "slow_brokers")
    class WaitsSEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: float
        def __init__(self, key: _Optional[str] = ..., value: _Optional[float] = ...) -> None: ...
    WAITS_S_FIELD_NUMBER: _ClassVar[int]
    STUCK_S_FIELD_NUMBER: _ClassVar[int]
    TAKEOVER_S_FIELD_NUMBER: _ClassVar[int]
    IS_STOPPING_FIELD_NUMBER: _ClassVar[int]
    STALLED_SLOTS_FIELD_NUMBER: _ClassVar[int]
    SLOW_BROKERS_FIELD_NUMBER: _ClassVar[int]
    waits_s: _containers.ScalarMap[str, float]
    stuck_s: float
    takeover_s: int
    is_stopping: bool
    stalled_slots: int
    slow_brokers: _containers.RepeatedCompositeFieldContainer[SlowBroker]
    def __init__(self, waits_s: _Optional[_Mapping[str, float]] = ..., stuck_s: _Optional[float] = ..., takeover_s: _Optional[int] = ..., is_stopping: _Optional[bool] = ..., stalled_slots: _Optional[int] = ..., slow_brokers: _Optional[_Iterable[_Union[SlowBroker, _Mapping]]] = ...) -> None: ...

class SlowBroker(_message.Message):
    __slots__ = ("node", "wait_s", "peers_wait_s", "is_hung", "spare_shards", "standby_shards")
    NODE_FIELD_NUMBER: _ClassVar[int]
    WAIT_S_FIELD_NUMBER: _ClassVar[int]
    PEERS_WAIT_S_FIELD_NUMBER: _ClassVar[int]
    IS_HUNG_FIELD_NUMBER: _ClassVar[int]
    SPARE_SHARDS_FIELD_NUMBER: _ClassVar[int]
    STANDBY_SHARDS_FIELD_NUMBER: _ClassVar[int]
    node: str
    wait_s: float
    peers_wait_s: float
    is_hung: bool
    spare_shards: _containers.RepeatedScalarFieldContainer[int]
    standby_shards: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, node: _Optional[str] = ..., wait_s: _Optional[float] = ..., peers_wait_s: _Optional[float] = ..., is_hung: _Optional[bool] = ..., spare_shards: _Optional[_Iterable[int]] = ..., standby_shards: _Optional[_Iterable[int]] = ...) -> None: ...

class SlotSize(_message.Message):
    __slots__ = ("slot", "history_bytes", "kept_bytes")
    SLOT_FIELD_NUMBER: _ClassVar[int]
    HISTORY_BYTES_FIELD_NUMBER: _ClassVar[int]
    KEPT_BYTES_FIELD_NUMBER: _ClassVar[int]
    slot: int
    history_bytes: int
    kept_bytes: int
    def __init__(self, slot: _Optional[int] = ..., history_bytes: _Optional[int] = ..., kept_bytes: _Optional[int] = ...) -> None: ...

class OtherCluster(_message.Message):
    __slots__ = ("name", "connected", "links", "release", "waiting_messages", "waiting_bytes", "oldest_s", "sent", "refused", "expired", "received", "problem")
    NAME_FIELD_NUMBER: _ClassVar[int]
    CONNECTED_FIELD_NUMBER: _ClassVar[int]
    LINKS_FIELD_NUMBER: _ClassVar[int]
    RELEASE_FIELD_NUMBER: _ClassVar[int]
    WAITING_MESSAGES_FIELD_NUMBER: _ClassVar[int]
    WAITING_BYTES_FIELD_NUMBER: _ClassVar[int]
    OLDEST_S_FIELD_NUMBER: _ClassVar[int]
    SENT_FIELD_NUMBER: _ClassVar[int]
    REFUSED_FIELD_NUMBER: _ClassVar[int]
    EXPIRED_FIELD_NUMBER: _ClassVar[int]
    RECEIVED_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    name: str
    connected: bool
    links: int
    release: str
    waiting_messages: int
    waiting_bytes: int
    oldest_s: float
    sent: int
    refused: int
    expired: int
    received: int
    problem: str
    def __init__(self, name: _Optional[str] = ..., connected: _Optional[bool] = ..., links: _Optional[int] = ..., release: _Optional[str] = ..., waiting_messages: _Optional[int] = ..., waiting_bytes: _Optional[int] = ..., oldest_s: _Optional[float] = ..., sent: _Optional[int] = ..., refused: _Optional[int] = ..., expired: _Optional[int] = ..., received: _Optional[int] = ..., problem: _Optional[str] = ...) -> None: ...

class HeartbeatReply(_message.Message):
    __slots__ = ("seq", "term", "rev", "renewed", "changed_rev", "time_ms", "real_ms", "cut_from", "wants_census", "has_no_plan", "slow_brokers", "wants_probes")
    SEQ_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    REV_FIELD_NUMBER: _ClassVar[int]
    RENEWED_FIELD_NUMBER: _ClassVar[int]
    CHANGED_REV_FIELD_NUMBER: _ClassVar[int]
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    REAL_MS_FIELD_NUMBER: _ClassVar[int]
    CUT_FROM_FIELD_NUMBER: _ClassVar[int]
    WANTS_CENSUS_FIELD_NUMBER: _ClassVar[int]
    HAS_NO_PLAN_FIELD_NUMBER: _ClassVar[int]
    SLOW_BROKERS_FIELD_NUMBER: _ClassVar[int]
    WANTS_PROBES_FIELD_NUMBER: _ClassVar[int]
    seq: int
    term: int
    rev: int
    renewed: bool
    changed_rev: int
    time_ms: int
    real_ms: int
    cut_from: _containers.RepeatedScalarFieldContainer[str]
    wants_census: bool
    has_no_plan: bool
    slow_brokers: _containers.RepeatedCompositeFieldContainer[SlowBroker]
    wants_probes: bool
    def __init__(self, seq: _Optional[int] = ..., term: _Optional[int] = ..., rev: _Optional[int] = ..., renewed: _Optional[bool] = ..., changed_rev: _Optional[int] = ..., time_ms: _Optional[int] = ..., real_ms: _Optional[int] = ..., cut_from: _Optional[_Iterable[str]] = ..., wants_census: _Optional[bool] = ..., has_no_plan: _Optional[bool] = ..., slow_brokers: _Optional[_Iterable[_Union[SlowBroker, _Mapping]]] = ..., wants_probes: _Optional[bool] = ...) -> None: ...

class WatchRequest(_message.Message):
    __slots__ = ("from_rev", "cluster_id")
    FROM_REV_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    from_rev: int
    cluster_id: bytes
    def __init__(self, from_rev: _Optional[int] = ..., cluster_id: _Optional[bytes] = ...) -> None: ...

class Delta(_message.Message):
    __slots__ = ("rev", "full", "config", "brokers", "slots")
    REV_FIELD_NUMBER: _ClassVar[int]
    FULL_FIELD_NUMBER: _ClassVar[int]
    CONFIG_FIELD_NUMBER: _ClassVar[int]
    BROKERS_FIELD_NUMBER: _ClassVar[int]
    SLOTS_FIELD_NUMBER: _ClassVar[int]
    rev: int
    full: bool
    config: ClusterConfig
    brokers: _containers.RepeatedCompositeFieldContainer[Broker]
    slots: _containers.RepeatedCompositeFieldContainer[Slot]
    def __init__(self, rev: _Optional[int] = ..., full: _Optional[bool] = ..., config: _Optional[_Union[ClusterConfig, _Mapping]] = ..., brokers: _Optional[_Iterable[_Union[Broker, _Mapping]]] = ..., slots: _Optional[_Iterable[_Union[Slot, _Mapping]]] = ...) -> None: ...

class ViewRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class IsrChange(_message.Message):
    __slots__ = ("slot", "epoch", "ver", "isr", "incarnations", "eligible")
    SLOT_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    VER_FIELD_NUMBER: _ClassVar[int]
    ISR_FIELD_NUMBER: _ClassVar[int]
    INCARNATIONS_FIELD_NUMBER: _ClassVar[int]
    ELIGIBLE_FIELD_NUMBER: _ClassVar[int]
    slot: int
    epoch: int
    ver: int
    isr: _containers.RepeatedScalarFieldContainer[str]
    incarnations: _containers.RepeatedScalarFieldContainer[int]
    eligible: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, slot: _Optional[int] = ..., epoch: _Optional[int] = ..., ver: _Optional[int] = ..., isr: _Optional[_Iterable[str]] = ..., incarnations: _Optional[_Iterable[int]] = ..., eligible: _Optional[_Iterable[str]] = ...) -> None: ...

class SlotResult(_message.Message):
    __slots__ = ("outcome", "text", "slot")
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    SLOT_FIELD_NUMBER: _ClassVar[int]
    outcome: Outcome
    text: str
    slot: Slot
    def __init__(self, outcome: _Optional[_Union[Outcome, str]] = ..., text: _Optional[str] = ..., slot: _Optional[_Union[Slot, _Mapping]] = ...) -> None: ...

class AlterIsrRequest(_message.Message):
    __slots__ = ("request", "node", "incarnation", "changes")
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    request: RequestId
    node: str
    incarnation: int
    changes: _containers.RepeatedCompositeFieldContainer[IsrChange]
    def __init__(self, request: _Optional[_Union[RequestId, _Mapping]] = ..., node: _Optional[str] = ..., incarnation: _Optional[int] = ..., changes: _Optional[_Iterable[_Union[IsrChange, _Mapping]]] = ...) -> None: ...

class AlterIsrReply(_message.Message):
    __slots__ = ("rev", "results")
    REV_FIELD_NUMBER: _ClassVar[int]
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    rev: int
    results: _containers.RepeatedCompositeFieldContainer[SlotResult]
    def __init__(self, rev: _Optional[int] = ..., results: _Optional[_Iterable[_Union[SlotResult, _Mapping]]] = ...) -> None: ...

class SlotPosition(_message.Message):
    __slots__ = ("slot", "epoch", "position", "waited_ms")
    SLOT_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    WAITED_MS_FIELD_NUMBER: _ClassVar[int]
    slot: int
    epoch: int
    position: LogPosition
    waited_ms: int
    def __init__(self, slot: _Optional[int] = ..., epoch: _Optional[int] = ..., position: _Optional[_Union[LogPosition, _Mapping]] = ..., waited_ms: _Optional[int] = ...) -> None: ...

class PositionsRequest(_message.Message):
    __slots__ = ("node", "incarnation", "slots", "can_wait")
    NODE_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    SLOTS_FIELD_NUMBER: _ClassVar[int]
    CAN_WAIT_FIELD_NUMBER: _ClassVar[int]
    node: str
    incarnation: int
    slots: _containers.RepeatedCompositeFieldContainer[SlotPosition]
    can_wait: bool
    def __init__(self, node: _Optional[str] = ..., incarnation: _Optional[int] = ..., slots: _Optional[_Iterable[_Union[SlotPosition, _Mapping]]] = ..., can_wait: _Optional[bool] = ...) -> None: ...

class PositionsReply(_message.Message):
    __slots__ = ("behind",)
    BEHIND_FIELD_NUMBER: _ClassVar[int]
    behind: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, behind: _Optional[_Iterable[int]] = ...) -> None: ...

class Floor(_message.Message):
    __slots__ = ("mailbox", "consumer", "tier", "floor")
    MAILBOX_FIELD_NUMBER: _ClassVar[int]
    CONSUMER_FIELD_NUMBER: _ClassVar[int]
    TIER_FIELD_NUMBER: _ClassVar[int]
    FLOOR_FIELD_NUMBER: _ClassVar[int]
    mailbox: int
    consumer: int
    tier: int
    floor: int
    def __init__(self, mailbox: _Optional[int] = ..., consumer: _Optional[int] = ..., tier: _Optional[int] = ..., floor: _Optional[int] = ...) -> None: ...

class SlotFloors(_message.Message):
    __slots__ = ("slot", "epoch", "floors", "forget")
    SLOT_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    FLOORS_FIELD_NUMBER: _ClassVar[int]
    FORGET_FIELD_NUMBER: _ClassVar[int]
    slot: int
    epoch: int
    floors: _containers.RepeatedCompositeFieldContainer[Floor]
    forget: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, slot: _Optional[int] = ..., epoch: _Optional[int] = ..., floors: _Optional[_Iterable[_Union[Floor, _Mapping]]] = ..., forget: _Optional[_Iterable[int]] = ...) -> None: ...

class HandOverRequest(_message.Message):
    __slots__ = ("node", "incarnation", "kept", "is_full", "jobs")
    NODE_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    KEPT_FIELD_NUMBER: _ClassVar[int]
    IS_FULL_FIELD_NUMBER: _ClassVar[int]
    JOBS_FIELD_NUMBER: _ClassVar[int]
    node: str
    incarnation: int
    kept: _containers.RepeatedScalarFieldContainer[int]
    is_full: bool
    jobs: _containers.RepeatedCompositeFieldContainer[Job]
    def __init__(self, node: _Optional[str] = ..., incarnation: _Optional[int] = ..., kept: _Optional[_Iterable[int]] = ..., is_full: _Optional[bool] = ..., jobs: _Optional[_Iterable[_Union[Job, _Mapping]]] = ...) -> None: ...

class Job(_message.Message):
    __slots__ = ("slot", "last_slot", "kind", "node", "reason", "is_expected", "done_bytes", "total_bytes", "remaining_s", "idle_s")
    SLOT_FIELD_NUMBER: _ClassVar[int]
    LAST_SLOT_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    IS_EXPECTED_FIELD_NUMBER: _ClassVar[int]
    DONE_BYTES_FIELD_NUMBER: _ClassVar[int]
    TOTAL_BYTES_FIELD_NUMBER: _ClassVar[int]
    REMAINING_S_FIELD_NUMBER: _ClassVar[int]
    IDLE_S_FIELD_NUMBER: _ClassVar[int]
    slot: int
    last_slot: int
    kind: str
    node: str
    reason: str
    is_expected: bool
    done_bytes: int
    total_bytes: int
    remaining_s: int
    idle_s: int
    def __init__(self, slot: _Optional[int] = ..., last_slot: _Optional[int] = ..., kind: _Optional[str] = ..., node: _Optional[str] = ..., reason: _Optional[str] = ..., is_expected: _Optional[bool] = ..., done_bytes: _Optional[int] = ..., total_bytes: _Optional[int] = ..., remaining_s: _Optional[int] = ..., idle_s: _Optional[int] = ...) -> None: ...

class HandOver(_message.Message):
    __slots__ = ("slot", "epoch", "to", "is_required")
    SLOT_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    TO_FIELD_NUMBER: _ClassVar[int]
    IS_REQUIRED_FIELD_NUMBER: _ClassVar[int]
    slot: int
    epoch: int
    to: str
    is_required: bool
    def __init__(self, slot: _Optional[int] = ..., epoch: _Optional[int] = ..., to: _Optional[str] = ..., is_required: _Optional[bool] = ...) -> None: ...

class HandOverReply(_message.Message):
    __slots__ = ("slots", "reshapes", "stalled")
    SLOTS_FIELD_NUMBER: _ClassVar[int]
    RESHAPES_FIELD_NUMBER: _ClassVar[int]
    STALLED_FIELD_NUMBER: _ClassVar[int]
    slots: _containers.RepeatedCompositeFieldContainer[HandOver]
    reshapes: _containers.RepeatedCompositeFieldContainer[Reshape]
    stalled: str
    def __init__(self, slots: _Optional[_Iterable[_Union[HandOver, _Mapping]]] = ..., reshapes: _Optional[_Iterable[_Union[Reshape, _Mapping]]] = ..., stalled: _Optional[str] = ...) -> None: ...

class CommitOffsetsRequest(_message.Message):
    __slots__ = ("request", "slots", "can_wait")
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    SLOTS_FIELD_NUMBER: _ClassVar[int]
    CAN_WAIT_FIELD_NUMBER: _ClassVar[int]
    request: RequestId
    slots: _containers.RepeatedCompositeFieldContainer[SlotFloors]
    can_wait: bool
    def __init__(self, request: _Optional[_Union[RequestId, _Mapping]] = ..., slots: _Optional[_Iterable[_Union[SlotFloors, _Mapping]]] = ..., can_wait: _Optional[bool] = ...) -> None: ...

class CommitOffsetsReply(_message.Message):
    __slots__ = ("rev", "stale_slots")
    REV_FIELD_NUMBER: _ClassVar[int]
    STALE_SLOTS_FIELD_NUMBER: _ClassVar[int]
    rev: int
    stale_slots: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, rev: _Optional[int] = ..., stale_slots: _Optional[_Iterable[int]] = ...) -> None: ...

class GetOffsetsRequest(_message.Message):
    __slots__ = ("slot",)
    SLOT_FIELD_NUMBER: _ClassVar[int]
    slot: int
    def __init__(self, slot: _Optional[int] = ...) -> None: ...

class GetOffsetsReply(_message.Message):
    __slots__ = ("rev", "floors")
    REV_FIELD_NUMBER: _ClassVar[int]
    FLOORS_FIELD_NUMBER: _ClassVar[int]
    rev: int
    floors: _containers.RepeatedCompositeFieldContainer[Floor]
    def __init__(self, rev: _Optional[int] = ..., floors: _Optional[_Iterable[_Union[Floor, _Mapping]]] = ...) -> None: ...

class AdminRequest(_message.Message):
    __slots__ = ("request", "prefers_hand_over", "drain", "forget", "transfer", "start_move", "finish_move", "cancel_move", "unclean_elect", "configure", "balance", "reshape", "learn", "rebuild")
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    PREFERS_HAND_OVER_FIELD_NUMBER: _ClassVar[int]
    DRAIN_FIELD_NUMBER: _ClassVar[int]
    FORGET_FIELD_NUMBER: _ClassVar[int]
    TRANSFER_FIELD_NUMBER: _ClassVar[int]
    START_MOVE_FIELD_NUMBER: _ClassVar[int]
    FINISH_MOVE_FIELD_NUMBER: _ClassVar[int]
    CANCEL_MOVE_FIELD_NUMBER: _ClassVar[int]
    UNCLEAN_ELECT_FIELD_NUMBER: _ClassVar[int]
    CONFIGURE_FIELD_NUMBER: _ClassVar[int]
    BALANCE_FIELD_NUMBER: _ClassVar[int]
    RESHAPE_FIELD_NUMBER: _ClassVar[int]
    LEARN_FIELD_NUMBER: _ClassVar[int]
    REBUILD_FIELD_NUMBER: _ClassVar[int]
    request: RequestId
    prefers_hand_over: bool
    drain: Drain
    forget: ForgetBroker
    transfer: TransferPrimary
    start_move: StartMove
    finish_move: FinishMove
    cancel_move: CancelMove
    unclean_elect: UncleanElect
    configure: Configure
    balance: Balance
    reshape: Reshape
    learn: KnownView
    rebuild: Rebuild
    def __init__(self, request: _Optional[_Union[RequestId, _Mapping]] = ..., prefers_hand_over: _Optional[bool] = ..., drain: _Optional[_Union[Drain, _Mapping]] = ..., forget: _Optional[_Union[ForgetBroker, _Mapping]] = ..., transfer: _Optional[_Union[TransferPrimary, _Mapping]] = ..., start_move: _Optional[_Union[StartMove, _Mapping]] = ..., finish_move: _Optional[_Union[FinishMove, _Mapping]] = ..., cancel_move: _Optional[_Union[CancelMove, _Mapping]] = ..., unclean_elect: _Optional[_Union[UncleanElect, _Mapping]] = ..., configure: _Optional[_Union[Configure, _Mapping]] = ..., balance: _Optional[_Union[Balance, _Mapping]] = ..., reshape: _Optional[_Union[Reshape, _Mapping]] = ..., learn: _Optional[_Union[KnownView, _Mapping]] = ..., rebuild: _Optional[_Union[Rebuild, _Mapping]] = ...) -> None: ...

class Drain(_message.Message):
    __slots__ = ("node", "cancel")
    NODE_FIELD_NUMBER: _ClassVar[int]
    CANCEL_FIELD_NUMBER: _ClassVar[int]
    node: str
    cancel: bool
    def __init__(self, node: _Optional[str] = ..., cancel: _Optional[bool] = ...) -> None: ...

class ForgetBroker(_message.Message):
    __slots__ = ("node",)
    NODE_FIELD_NUMBER: _ClassVar[int]
    node: str
    def __init__(self, node: _Optional[str] = ...) -> None: ...

class TransferPrimary(_message.Message):
    __slots__ = ("slot", "epoch", "ver", "to")
    SLOT_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    VER_FIELD_NUMBER: _ClassVar[int]
    TO_FIELD_NUMBER: _ClassVar[int]
    slot: int
    epoch: int
    ver: int
    to: str
    def __init__(self, slot: _Optional[int] = ..., epoch: _Optional[int] = ..., ver: _Optional[int] = ..., to: _Optional[str] = ...) -> None: ...

class StartMove(_message.Message):
    __slots__ = ("slot", "epoch", "ver", "add", "remove")
    SLOT_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    VER_FIELD_NUMBER: _ClassVar[int]
    ADD_FIELD_NUMBER: _ClassVar[int]
    REMOVE_FIELD_NUMBER: _ClassVar[int]
    slot: int
    epoch: int
    ver: int
    add: _containers.RepeatedScalarFieldContainer[str]
    remove: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, slot: _Optional[int] = ..., epoch: _Optional[int] = ..., ver: _Optional[int] = ..., add: _Optional[_Iterable[str]] = ..., remove: _Optional[_Iterable[str]] = ...) -> None: ...

class FinishMove(_message.Message):
    __slots__ = ("slot", "epoch", "ver")
    SLOT_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    VER_FIELD_NUMBER: _ClassVar[int]
    slot: int
    epoch: int
    ver: int
    def __init__(self, slot: _Optional[int] = ..., epoch: _Optional[int] = ..., ver: _Optional[int] = ...) -> None: ...

class CancelMove(_message.Message):
    __slots__ = ("slot", "epoch", "ver")
    SLOT_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    VER_FIELD_NUMBER: _ClassVar[int]
    slot: int
    epoch: int
    ver: int
    def __init__(self, slot: _Optional[int] = ..., epoch: _Optional[int] = ..., ver: _Optional[int] = ...) -> None: ...

class UncleanElect(_message.Message):
    __slots__ = ("slot", "epoch", "ver", "to")
    SLOT_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    VER_FIELD_NUMBER: _ClassVar[int]
    TO_FIELD_NUMBER: _ClassVar[int]
    slot: int
    epoch: int
    ver: int
    to: str
    def __init__(self, slot: _Optional[int] = ..., epoch: _Optional[int] = ..., ver: _Optional[int] = ..., to: _Optional[str] = ...) -> None: ...

class Balance(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Rebuild(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Configure(_message.Message):
    __slots__ = ("replication_factor", "min_in_sync", "rebalance", "access", "copy_bytes_per_s", "rebuild_after_s")
    REPLICATION_FACTOR_FIELD_NUMBER: _ClassVar[int]
    MIN_IN_SYNC_FIELD_NUMBER: _ClassVar[int]
    REBALANCE_FIELD_NUMBER: _ClassVar[int]
    ACCESS_FIELD_NUMBER: _ClassVar[int]
    COPY_BYTES_PER_S_FIELD_NUMBER: _ClassVar[int]
    REBUILD_AFTER_S_FIELD_NUMBER: _ClassVar[int]
    replication_factor: int
    min_in_sync: int
    rebalance: bool
    access: AccessChange
    copy_bytes_per_s: int
    rebuild_after_s: int
    def __init__(self, replication_factor: _Optional[int] = ..., min_in_sync: _Optional[int] = ..., rebalance: _Optional[bool] = ..., access: _Optional[_Union[AccessChange, _Mapping]] = ..., copy_bytes_per_s: _Optional[int] = ..., rebuild_after_s: _Optional[int] = ...) -> None: ...

class AccessChange(_message.Message):
    __slots__ = ("document", "previous")
    DOCUMENT_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    document: str
    previous: bytes
    def __init__(self, document: _Optional[str] = ..., previous: _Optional[bytes] = ...) -> None: ...

class Reshape(_message.Message):
    __slots__ = ("shards", "cuts")
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    CUTS_FIELD_NUMBER: _ClassVar[int]
    shards: _containers.RepeatedCompositeFieldContainer[ShardEnd]
    cuts: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, shards: _Optional[_Iterable[_Union[ShardEnd, _Mapping]]] = ..., cuts: _Optional[_Iterable[int]] = ...) -> None: ...

class ShardEnd(_message.Message):
    __slots__ = ("slot", "epoch", "ver", "offset")
    SLOT_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    VER_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    slot: int
    epoch: int
    ver: int
    offset: int
    def __init__(self, slot: _Optional[int] = ..., epoch: _Optional[int] = ..., ver: _Optional[int] = ..., offset: _Optional[int] = ...) -> None: ...

class AdminReply(_message.Message):
    __slots__ = ("rev", "result")
    REV_FIELD_NUMBER: _ClassVar[int]
    RESULT_FIELD_NUMBER: _ClassVar[int]
    rev: int
    result: SlotResult
    def __init__(self, rev: _Optional[int] = ..., result: _Optional[_Union[SlotResult, _Mapping]] = ...) -> None: ...

class MembersRequest(_message.Message):
    __slots__ = ("add", "remove", "cancel", "awaited")
    ADD_FIELD_NUMBER: _ClassVar[int]
    REMOVE_FIELD_NUMBER: _ClassVar[int]
    CANCEL_FIELD_NUMBER: _ClassVar[int]
    AWAITED_FIELD_NUMBER: _ClassVar[int]
    add: _containers.RepeatedScalarFieldContainer[str]
    remove: _containers.RepeatedScalarFieldContainer[str]
    cancel: bool
    awaited: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, add: _Optional[_Iterable[str]] = ..., remove: _Optional[_Iterable[str]] = ..., cancel: _Optional[bool] = ..., awaited: _Optional[_Iterable[str]] = ...) -> None: ...

class MembersReply(_message.Message):
    __slots__ = ("members", "api_addresses", "is_complete", "waits_for")
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    API_ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    IS_COMPLETE_FIELD_NUMBER: _ClassVar[int]
    WAITS_FOR_FIELD_NUMBER: _ClassVar[int]
    members: _containers.RepeatedScalarFieldContainer[str]
    api_addresses: _containers.RepeatedScalarFieldContainer[str]
    is_complete: bool
    waits_for: str
    def __init__(self, members: _Optional[_Iterable[str]] = ..., api_addresses: _Optional[_Iterable[str]] = ..., is_complete: _Optional[bool] = ..., waits_for: _Optional[str] = ...) -> None: ...

class StatusRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class WrongClock(_message.Message):
    __slots__ = ("node", "error_ms")
    NODE_FIELD_NUMBER: _ClassVar[int]
    ERROR_MS_FIELD_NUMBER: _ClassVar[int]
    node: str
    error_ms: int
    def __init__(self, node: _Optional[str] = ..., error_ms: _Optional[int] = ...) -> None: ...

class MissingBroker(_message.Message):
    __slots__ = ("node", "rebuild", "text", "missing_s")
    NODE_FIELD_NUMBER: _ClassVar[int]
    REBUILD_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    MISSING_S_FIELD_NUMBER: _ClassVar[int]
    node: str
    rebuild: str
    text: str
    missing_s: int
    def __init__(self, node: _Optional[str] = ..., rebuild: _Optional[str] = ..., text: _Optional[str] = ..., missing_s: _Optional[int] = ...) -> None: ...

class StatusReply(_message.Message):
    __slots__ = ("node", "leader", "leader_address", "role", "term", "commit_index", "applied_index", "first_index", "last_index", "connected", "cluster_id", "fsyncs", "heard", "wrong_clocks", "jobs", "missing_brokers", "feature_level", "peer_levels", "release", "waits_for", "roster", "slow_brokers")
    class PeerLevelsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    class RosterEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    NODE_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    LEADER_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    COMMIT_INDEX_FIELD_NUMBER: _ClassVar[int]
    APPLIED_INDEX_FIELD_NUMBER: _ClassVar[int]
    FIRST_INDEX_FIELD_NUMBER: _ClassVar[int]
    LAST_INDEX_FIELD_NUMBER: _ClassVar[int]
    CONNECTED_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    FSYNCS_FIELD_NUMBER: _ClassVar[int]
    HEARD_FIELD_NUMBER: _ClassVar[int]
    WRONG_CLOCKS_FIELD_NUMBER: _ClassVar[int]
    JOBS_FIELD_NUMBER: _ClassVar[int]
    MISSING_BROKERS_FIELD_NUMBER: _ClassVar[int]
    FEATURE_LEVEL_FIELD_NUMBER: _ClassVar[int]
    PEER_LEVELS_FIELD_NUMBER: _ClassVar[int]
    RELEASE_FIELD_NUMBER: _ClassVar[int]
    WAITS_FOR_FIELD_NUMBER: _ClassVar[int]
    ROSTER_FIELD_NUMBER: _ClassVar[int]
    SLOW_BROKERS_FIELD_NUMBER: _ClassVar[int]
    node: str
    leader: str
    leader_address: str
    role: str
    term: int
    commit_index: int
    applied_index: int
    first_index: int
    last_index: int
    connected: _containers.RepeatedScalarFieldContainer[str]
    cluster_id: bytes
    fsyncs: int
    heard: _containers.RepeatedCompositeFieldContainer[HeartbeatRequest]
    wrong_clocks: _containers.RepeatedCompositeFieldContainer[WrongClock]
    jobs: _containers.RepeatedCompositeFieldContainer[Job]
    missing_brokers: _containers.RepeatedCompositeFieldContainer[MissingBroker]
    feature_level: int
    peer_levels: _containers.ScalarMap[str, int]
    release: str
    waits_for: str
    roster: _containers.ScalarMap[str, str]
    slow_brokers: _containers.RepeatedCompositeFieldContainer[SlowBroker]
    def __init__(self, node: _Optional[str] = ..., leader: _Optional[str] = ..., leader_address: _Optional[str] = ..., role: _Optional[str] = ..., term: _Optional[int] = ..., commit_index: _Optional[int] = ..., applied_index: _Optional[int] = ..., first_index: _Optional[int] = ..., last_index: _Optional[int] = ..., connected: _Optional[_Iterable[str]] = ..., cluster_id: _Optional[bytes] = ..., fsyncs: _Optional[int] = ..., heard: _Optional[_Iterable[_Union[HeartbeatRequest, _Mapping]]] = ..., wrong_clocks: _Optional[_Iterable[_Union[WrongClock, _Mapping]]] = ..., jobs: _Optional[_Iterable[_Union[Job, _Mapping]]] = ..., missing_brokers: _Optional[_Iterable[_Union[MissingBroker, _Mapping]]] = ..., feature_level: _Optional[int] = ..., peer_levels: _Optional[_Mapping[str, int]] = ..., release: _Optional[str] = ..., waits_for: _Optional[str] = ..., roster: _Optional[_Mapping[str, str]] = ..., slow_brokers: _Optional[_Iterable[_Union[SlowBroker, _Mapping]]] = ...) -> None: ...
