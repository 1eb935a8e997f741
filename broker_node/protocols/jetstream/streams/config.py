"""The configuration of a stream, with the defaults, rules and error codes of nats-server.

`read_config` decodes a request, and fills in the defaults. `parse_config` also checks the rules,
and `updated` compares the result with the present configuration. The client gets the error of the
first broken rule, so the order of the checks matters. A request with `pedantic` gets an error
wherever another one would be corrected.

The other JetStream requests share the functions for JSON and for times.
"""

from datetime import UTC, datetime, timedelta
from typing import Annotated, Any, Final, Literal

import msgspec

from broker_node.protocols.jetstream.streams.errors import JetStreamError, invalid_json
from broker_node.protocols.jetstream.streams.overlaps import first_overlap
from broker_node.protocols.jetstream.streams.subjects import PatternSet, is_valid
from broker_node.protocols.jetstream.streams.transform import Transform
from mq9.common.config import limits
from mq9.common.files.json_depth import shallow
from mq9.nats.subjects import matches, overlap

SECOND_NS: Final = 1_000_000_000
MILLISECOND_NS: Final = 1_000_000
# This key in its metadata hides a stream until its restore ends. No client can set it.
RESTORING: Final = "_nats.restoring"

Number = Annotated[int, msgspec.Meta(ge=-(1 << 63), le=(1 << 63) - 1)]
Sequence = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_WINDOW_NS: Final = 120 * SECOND_NS  # the default of `duplicate_window`
_DURATION_NS_MIN: Final = 100 * MILLISECOND_NS
_VALUES_MAX: Final = 32_768  # in one request, because each takes time to decode
_REPLICAS_MAX: Final = 5
_FIRST_SEQ_MAX: Final = 1 << 62
NOT_IN_NAMES: Final = frozenset(".*>/\\~ \x7f" + "".join(map(chr, range(32))))
# The fields in which -1 means no limit.
_UNLIMITED: Final = (
    "max_consumers",
    "max_msgs",
    "max_bytes",
    "max_msgs_per_subject",
    "max_msg_size",
)
_UNSUPPORTED: Final = ("template_owner",)
_OMITTED_IF_EMPTY: Final = (
    "description", "no_ack", "placement", "first_seq", "discard_new_per_subject",
    "subject_delete_marker_ttl", "persist_mode", "metadata", "republish", "subject_transform",
    "subjects", "mirror", "sources", "allow_atomic", "allow_batched", "allow_msg_counter",
    "allow_msg_schedules",
)  # fmt: skip
# Only a stream with `no_ack` may store reserved subjects, except those of events.
_RESERVED: Final = PatternSet((b"$JS.>", b"$JSC.>", b"$NRG.>", b"$SYS.>", b"$mq9.>"))
_EVENTS: Final = (b"$JS.EVENT.>", b"$SYS.ACCOUNT.>")


class Mapping(msgspec.Struct, omit_defaults=True, forbid_unknown_fields=True):
    """A mapping of subjects: a subject that matches `src` becomes `dest`."""

    src: str = ""
    dest: str = ""

    def transform(self) -> Transform:
        """Return the transform from `src` to `dest`. Raises ValueError."""
        return Transform(self.src.encode() or b">", self.dest.encode())


class Republish(Mapping):
    """The option `republish`: stored messages go to the subscribers of the mapped subject."""

    headers_only: bool = False


class SourceConsumer(msgspec.Struct, forbid_unknown_fields=True):
    """A consumer of the origin. Only its filter applies."""

    name: str = ""
    deliver_subject: str = ""


class Source(msgspec.Struct, omit_defaults=True, forbid_unknown_fields=True):
    """Which messages of another stream, the origin, a stream copies.

    copy_config.py has the rules.
    """

    name: str = ""
    opt_start_seq: Sequence | None = None
    opt_start_time: Annotated[datetime, msgspec.Meta(tz=True)] | None = None
    filter_subject: str | None = None
    subject_transforms: list[Mapping] | None = None
    consumer: SourceConsumer | None = None
    external: dict[str, Any] | None = None  # this and `domain` are refused
    domain: str | None = None

    @property
    def _mappings(self) -> list[Mapping]:
        if self.subject_transforms:
            return self.subject_transforms
        return [Mapping(self.filter_subject)] if self.filter_subject else []

    @property
    def patterns(self) -> list[bytes]:
        """The filters; empty for all messages."""
        return [each.src.encode() or b">" for each in self._mappings]

    def transforms(self) -> list[Transform | None]:
        """Return a transform for each filter; None keeps the subject. Raises ValueError."""
        return [each.transform() if each.dest else None for each in self._mappings]

    @property
    def mapping_text(self) -> bytes:
        """The filters and the destinations, as the header Nats-Stream-Source has them."""
        destinations = [each.dest.encode() or b">" for each in self._mappings]
        return b"%b %b" % (b"\f".join(self.patterns) or b">", b"\f".join(destinations) or b">")

    @property
    def identity(self) -> bytes:
        """What distinguishes the sources of a stream. Its hash is on disk."""
        consumer = self.consumer.name.encode() if self.consumer else b""
        return b"%b %b %b" % (self.name.encode(), self.mapping_text, consumer)


class _ConsumerLimits(msgspec.Struct, forbid_unknown_fields=True):
    inactive_threshold: Number = 0
    max_ack_pending: Number = 0


class _Placement(msgspec.Struct, forbid_unknown_fields=True):
    cluster: str | None = None
    tags: list[str] | None = None
    preferred: str | None = None


class _Restore(msgspec.Struct, forbid_unknown_fields=True):
    """The body of STREAM.RESTORE."""

    config: msgspec.Raw
    state: msgspec.Raw = msgspec.Raw()  # the archive has it too


class StreamConfig(msgspec.Struct, forbid_unknown_fields=True):
    """The configuration of a stream, which its MAILBOX row stores as JSON.

    The fields have the names of JetStream. Durations are nanoseconds, and -1 means no limit. A
    field that is "only shown" appears in replies, and does not affect how messages are stored.
    """

    name: str = ""
    description: str = ""
    subjects: list[str] = []
    retention: Literal["limits", "interest", "workqueue"] = "limits"
    max_consumers: Number = -1
    max_msgs: Number = -1
    max_bytes: Number = -1
    max_age: Number = 0
    max_msgs_per_subject: Number = -1
    max_msg_size: Number = -1
    discard: Literal["old", "new"] = "old"
    storage: Literal["file", "memory"] = "file"
    num_replicas: Number = 1  # above 1: as many as its slot has, also with storage in memory
    no_ack: bool = False
    duplicate_window: Number = 0
    placement: dict[str, Any] = {}  # only shown
    compression: Literal["none", "s2"] = "none"  # only shown
    first_seq: Sequence = 0
    subject_transform: Mapping | None = None
    republish: Republish | None = None
    mirror: Source | None = None
    sources: list[Source] = []
    allow_direct: bool = False
    mirror_direct: bool = False  # only shown: every broker reaches the origin
    discard_new_per_subject: bool = False
    sealed: bool = False
    deny_delete: bool = False
    deny_purge: bool = False
    allow_rollup_hdrs: bool = False
    consumer_limits: dict[str, Number] = {}
    allow_msg_ttl: bool = False
    allow_atomic: bool = False
    allow_batched: bool = False
    allow_msg_counter: bool = False
    allow_msg_schedules: bool = False
    subject_delete_marker_ttl: Number = 0
    # only shown: each acknowledged message is durable
    persist_mode: Literal["", "default", "async"] = ""
    metadata: dict[str, str] = {}

    @property
    def patterns(self) -> list[bytes]:
        """The subjects of the stream as bytes, which the router uses."""
        return [subject.encode() for subject in self.subjects]

    @property
    def origins(self) -> list[Source]:
        """The mirror, or the sources."""
        return self.sources if self.mirror is None else [self.mirror]

    def as_dict(self) -> dict[str, Any]:
        """The field `config` of a reply."""
        return {
            name: value
            for name, value in msgspec.structs.asdict(self).items()
            if value or name not in _OMITTED_IF_EMPTY
        }

    def as_json(self) -> str:
        """The field `stream` of the MAILBOX row."""
        return msgspec.json.encode(self.as_dict()).decode()


def stored_config(text: str) -> StreamConfig:
    """Decode a stored configuration: the inverse of `StreamConfig.as_json`."""
    return msgspec.json.decode(text, type=StreamConfig)


def timestamp(time_ms: int) -> str:
    """A real time in the form of RFC 3339. 0 means none."""
    if not time_ms:
        return "0001-01-01T00:00:00Z"
    time = _EPOCH + timedelta(milliseconds=time_ms)
    return time.isoformat(timespec="microseconds").replace("+00:00", "Z")


def milliseconds(time: datetime) -> int:
    """The first millisecond at or after a time, and at least 1."""
    return max(-((_EPOCH - time) // timedelta(milliseconds=1)), 1)


def _bounded(payload: bytes) -> bytes:
    """Return the JSON to decode. Raises an error if it has too many values or levels."""
    if len(payload) > _VALUES_MAX and sum(map(payload.count, b"[{,")) > _VALUES_MAX:
        raise invalid_json(f"more than {_VALUES_MAX} values")
    return shallow(payload.strip() or b"{}")


def decoded[T](payload: bytes, kind: type[T]) -> T:
    """The JSON of a request; an empty one is an object without fields. Raises 10025."""
    try:
        return msgspec.json.decode(_bounded(payload), type=kind)
    except (msgspec.DecodeError, UnicodeError) as failure:
        raise invalid_json(failure) from None


def fields_in(payload: bytes) -> dict[str, Any]:
    """Return the fields of a request that are not empty. Raises 10025.

    JetStream treats null, 0, false and "" as a missing field.
    """
    try:
        fields = msgspec.json.decode(_bounded(payload), type=dict[str, Any] | None)
    except (msgspec.MsgspecError, UnicodeError) as failure:
        raise invalid_json(failure) from None
    return {name: value for name, value in (fields or {}).items() if value}


def typed[T](fields: dict[str, Any], kind: type[T]) -> T:
    """The fields as a struct. Raises 10025."""
    try:
        return msgspec.convert(fields, kind)
    except msgspec.ValidationError as failure:
        raise invalid_json(failure) from None


def _invalid(reason: str) -> JetStreamError:
    return JetStreamError(500, 10052, reason)


def _reject_if(is_wrong: object, reason: str) -> None:
    """Raise 10052 if the configuration breaks a rule."""
    if is_wrong:
        raise _invalid(reason)


def read_config(name: str, payload: bytes) -> StreamConfig:
    """The complete configuration in a CREATE or UPDATE of the stream `name`.

    Only its form and its size are checked.
    """
    if len(payload) > limits.STREAM_CONFIG_BYTES_MAX:
        raise _invalid(f"configuration exceeds {limits.STREAM_CONFIG_BYTES_MAX} bytes")
    fields = fields_in(payload)
    is_pedantic = bool(fields.pop("pedantic", False))
    for field in _UNSUPPORTED:
        _reject_if(field in fields, f"mq9 does not support {field}")
    config = typed(fields, StreamConfig)
    # These two are only checked. They stay dictionaries, because stored ones can have any field.
    typed(config.consumer_limits, _ConsumerLimits)
    placement = typed(config.placement, _Placement)
    _reject_if(placement.preferred, "preferred server not permitted in placement")
    config.name = config.name or name
    if config.name != name:
        raise JetStreamError(400, 10056, "stream name in subject does not match request")
    if len(config.subjects) > limits.STREAM_SUBJECTS_MAX:
        raise _invalid(f"a stream can have up to {limits.STREAM_SUBJECTS_MAX} subjects")
    if len(config.sources) > limits.STREAM_SOURCES_MAX:
        raise _invalid(f"a stream can have up to {limits.STREAM_SOURCES_MAX} sources")
    _set_defaults(config, is_pedantic=is_pedantic)
    return config


def restored_config(payload: bytes) -> bytes:
    """The configuration in a STREAM.RESTORE. Raises 10025."""
    return bytes(decoded(payload, _Restore).config)


def while_restoring(config: StreamConfig) -> StreamConfig:
    """The configuration of a stream that neither takes, removes nor passes on messages."""
    kept = (
        "name",
        "storage",
        "num_replicas",
        "max_consumers",
        "consumer_limits",
        "duplicate_window",
    )
    hidden = StreamConfig(
        **{name: getattr(config, name) for name in kept}, metadata={RESTORING: "true"}
    )
    if config.retention == "workqueue":
        hidden.retention = "workqueue"
    return hidden


def parse_config(name: str, payload: bytes, *, is_clustered: bool) -> StreamConfig:
    """Read the configuration of a stream, and apply all checks except those of copy_config.py."""
    config = read_config(name, payload)
    if "/" in name or "\\" in name:
        raise JetStreamError(400, 10128, "Stream name can not contain path separators")
    if config.num_replicas < 0:
        raise JetStreamError(400, 10133, "replicas count cannot be negative")
    if config.num_replicas > 1 and not is_clustered:
        raise JetStreamError(500, 10074, "replicas > 1 not supported in non-clustered mode")
    _check_fields(config)
    _check_durations(config)
    _check_combinations(config)
    _check_subjects(config)
    if config.subject_transform is not None:
        _check_transform(config.subject_transform)
    if config.republish is not None:
        _check_republish(config, config.republish)
    return config


def _forbid_correction(is_needed: object, reason: str) -> None:
    """Raise 10157 if the request of a pedantic client needs a correction."""
    if is_needed:
        raise JetStreamError(400, 10157, f"pedantic mode: {reason}")


def _set_republish_defaults(
    config: StreamConfig, republish: Republish, *, is_pedantic: bool
) -> None:
    """Fill in the defaults of `republish`.

    From `>` to `>` is no cycle if a transform changes all subjects of the stream.
    """
    _forbid_correction(is_pedantic and not republish.src, "republish source can not be empty")
    republish.src = republish.src or ">"
    transform = config.subject_transform
    keeps_subjects = republish.src == republish.dest == ">"
    if keeps_subjects and transform is not None and config.subjects == [transform.src]:
        _forbid_correction(is_pedantic, "implicit republish based on subject transform")
        republish.src = republish.dest = transform.dest


def _set_defaults(config: StreamConfig, *, is_pedantic: bool) -> None:
    for field in _UNLIMITED:
        limit = getattr(config, field)
        _forbid_correction(is_pedantic and limit < -1, f"{field} must be set to -1")
        setattr(config, field, max(limit, -1))
    if not config.origins:
        config.subjects = config.subjects or [config.name]
        is_shortened = not config.duplicate_window and 0 < config.max_age < _WINDOW_NS
        _forbid_correction(
            is_pedantic and is_shortened, "duplicate window cannot be bigger than max age"
        )
        if not config.duplicate_window:
            config.duplicate_window = min(config.max_age or _WINDOW_NS, _WINDOW_NS)
    if config.republish is not None:
        _set_republish_defaults(config, config.republish, is_pedantic=is_pedantic)
    config.metadata = {
        key: value for key, value in config.metadata.items() if not key.startswith("_nats.")
    }
    config.consumer_limits = {key: value for key, value in config.consumer_limits.items() if value}
    if config.persist_mode == "default":
        config.persist_mode = ""
    _allow_needed_features(config, is_pedantic=is_pedantic)


def _allow_needed_features(config: StreamConfig, *, is_pedantic: bool) -> None:
    """Turn on the features that schedules and delete markers need.

    A pedantic client gets an error instead.
    """
    if config.allow_msg_schedules and not config.allow_rollup_hdrs:
        _reject_if(is_pedantic, "message scheduling cannot be set if roll-ups are disabled")
        config.allow_rollup_hdrs = True
        config.deny_purge = False
    if config.subject_delete_marker_ttl > 0:
        is_complete = config.allow_msg_ttl and config.allow_rollup_hdrs
        if is_pedantic and not is_complete:
            raise _invalid("subject delete markers need allow_msg_ttl and allow_rollup_hdrs")
        if not config.allow_rollup_hdrs:
            config.allow_rollup_hdrs = True
            config.deny_purge = False
        config.allow_msg_ttl = True


def _check_fields(config: StreamConfig) -> None:
    name = config.name
    name_max = limits.STREAM_NAME_BYTES_MAX
    description_max = limits.STREAM_DESCRIPTION_BYTES_MAX
    if not name or NOT_IN_NAMES & set(name):
        raise _invalid("stream name is required and can not contain '.', '*', '>', '~' or spaces")
    if len(name.encode()) > name_max:
        raise _invalid(f"stream name is too long, maximum allowed is {name_max}")
    if len(config.description.encode()) > description_max:
        raise _invalid(f"stream description is longer than {description_max} bytes")
    _reject_if(config.num_replicas > _REPLICAS_MAX, f"maximum replicas is {_REPLICAS_MAX}")
    _reject_if(config.first_seq > _FIRST_SEQ_MAX, f"maximum first_seq is {_FIRST_SEQ_MAX}")
    if config.mirror_direct and config.mirror is None:
        raise _invalid("stream has no mirror but does have mirror direct")


def _check_durations(config: StreamConfig) -> None:
    window = config.duplicate_window
    _reject_if(config.max_age < 0, "max age can not be negative")
    _reject_if(0 < config.max_age < _DURATION_NS_MIN, "max age needs to be >= 100ms")
    _reject_if(window < 0, "duplicates window can not be negative")
    _reject_if(0 < config.max_age < window, "duplicates window can not be larger then max age")
    _reject_if(0 < window < _DURATION_NS_MIN, "duplicates window needs to be >= 100ms")


def _check_combinations(config: StreamConfig) -> None:
    """Check what each optional feature requires of the other fields."""
    if config.allow_rollup_hdrs:
        _reject_if(config.deny_purge, "roll-ups require the purge permission")
    if config.discard_new_per_subject:
        if config.discard != "new":
            raise _invalid("discard new per subject requires discard new policy to be set")
        if config.max_msgs_per_subject <= 0:
            raise _invalid("discard new per subject requires max msgs per subject > 0")
    if marker_ttl := config.subject_delete_marker_ttl:
        _reject_if(marker_ttl < SECOND_NS, "subject delete marker TTL must be at least 1 second")
    if config.persist_mode:
        _reject_if(config.storage != "file", "async persist mode is only supported on file storage")
        _reject_if(
            config.allow_atomic, "async persist mode is not supported with atomic batch publish"
        )
    # Every sealed stream gets `discard: new`, whatever features it has.
    discards_new = config.discard == "new" and not config.sealed
    if config.allow_msg_counter:
        _reject_if(discards_new, "counter stream cannot use discard new")
        _reject_if(config.allow_msg_ttl, "counter stream cannot use message TTLs")
        _reject_if(config.allow_msg_schedules, "counter stream cannot use message schedules")
        _reject_if(config.retention != "limits", "counter stream can only use limits retention")
    if config.allow_msg_schedules:
        _reject_if(discards_new, "message scheduling cannot use discard new")


def _check_subjects(config: StreamConfig) -> None:
    patterns = config.patterns
    for pattern in patterns:
        _reject_if(not is_valid(pattern), "invalid subject")
        if len(pattern) > limits.STREAM_SUBJECT_BYTES_MAX:
            raise _invalid(f"a subject can have up to {limits.STREAM_SUBJECT_BYTES_MAX} bytes")
        if pattern.startswith(b"$mq9."):
            raise _invalid("a stream can not capture the commands of mailboxes")
        if not config.no_ack:
            _reject_if(pattern == b">", "capturing all subjects requires no-ack to be true")
            if _is_reserved(pattern):
                raise _invalid("subjects that overlap with jetstream api require no-ack to be true")
    if (pair := first_overlap(patterns)) is not None:
        first, second = map(bytes.decode, pair)
        _reject_if(first == second, "duplicate subjects detected")
        raise _invalid(f'subject "{first}" overlaps with "{second}"')


def _is_reserved(pattern: bytes) -> bool:
    if not _RESERVED.overlapping(pattern):
        return False
    return not any(matches(events, pattern) for events in _EVENTS)


def _check_transform(mapping: Mapping) -> None:
    try:
        mapping.transform()
    except ValueError as failure:
        is_source_wrong = mapping.src and not is_valid(mapping.src.encode())
        err_code = 10155 if is_source_wrong else 10156
        raise JetStreamError(400, err_code, f"stream transform: {failure}") from None


def republished_pattern(republish: Republish) -> bytes:
    """Return a pattern that includes all subjects of republished messages. Raises 10052."""
    try:
        return republish.transform().pattern
    except ValueError as failure:
        raise _invalid(f"stream configuration for republish is not valid: {failure}") from None


def _check_republish(config: StreamConfig, republish: Republish) -> None:
    pattern = republished_pattern(republish)
    if any(overlap(pattern, subject) for subject in config.patterns):
        raise _invalid("stream configuration for republish destination forms a cycle")


def check_new(config: StreamConfig) -> None:
    """Raise 10052 if a stream cannot begin with this configuration."""
    _reject_if(config.sealed, "stream configuration for create can not be sealed")


def updated(old: StreamConfig, new: StreamConfig) -> StreamConfig:
    """The configuration after an UPDATE. Raises 10052 for a change that is not permitted."""
    if RESTORING in old.metadata:
        return _apply_seal(new)
    if new.mirror is not None and new.mirror != old.mirror:
        raise JetStreamError(400, 10055, "stream mirror configuration can not be updated")
    cannot = "stream configuration update can not"
    is_queue_changed = (old.retention == "workqueue") != (new.retention == "workqueue")
    _reject_if(old.storage != new.storage, f"{cannot} change storage type")
    _reject_if(is_queue_changed, f"{cannot} change retention policy to/from workqueue")
    _reject_if(old.sealed and not new.sealed, f"{cannot} unseal a sealed stream")
    _reject_if(old.deny_delete and not new.deny_delete, f"{cannot} cancel deny message deletes")
    _reject_if(old.deny_purge and not new.deny_purge, f"{cannot} cancel deny purge")
    if old.allow_msg_ttl and not new.allow_msg_ttl:
        raise _invalid("message TTL status can not be disabled")
    if old.allow_msg_counter != new.allow_msg_counter:
        raise _invalid(f"{cannot} change message counter setting")
    if old.allow_msg_schedules and not new.allow_msg_schedules:
        raise _invalid("message schedules can not be disabled")
    _reject_if(old.persist_mode != new.persist_mode, f"{cannot} change persist mode")
    return _apply_seal(new)


def _apply_seal(new: StreamConfig) -> StreamConfig:
    """Return the configuration with the settings that `sealed` implies, if it is set."""
    if not new.sealed:
        return new
    return msgspec.structs.replace(
        new, max_age=0, discard="new", deny_delete=True, deny_purge=True, allow_rollup_hdrs=False
    )
