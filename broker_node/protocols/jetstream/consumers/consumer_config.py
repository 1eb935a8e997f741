"""The configuration of a consumer: its defaults, its rules, and what may change.

`parse_config` fills in the defaults, and `check_config` then applies the rules. Each group of rules
is a generator of `Rule` tuples, and `enforce` raises the error of the first broken one. So their
order decides which error a client gets, and a rule can rely on those before it. The error codes
are those of nats-server.
"""

from collections.abc import Iterator
from datetime import datetime
from string import ascii_letters, digits
from typing import Annotated, Any, Final, Literal

import msgspec

from broker_node.protocols.jetstream.streams.api_levels import API_LEVEL
from broker_node.protocols.jetstream.streams.config import decoded, typed
from broker_node.protocols.jetstream.streams.errors import JetStreamError, invalid_json
from broker_node.protocols.jetstream.streams.subjects import PatternSet, is_literal, is_valid
from mq9.common.config.limits import CONSUMER_CONFIG_BYTES_MAX, CONSUMER_FILTERS_MAX

Number = Annotated[int, msgspec.Meta(ge=-(1 << 63), le=(1 << 63) - 1)]
Count = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
Rule = tuple[object, int, str]  # whether it is broken, the error code, and its description

SECOND_NS: Final = 1_000_000_000
_NAME_BYTES_MAX: Final = 255
_DESCRIPTION_MAX: Final = 4096
_GROUP_MAX: Final = 16
_IN_GROUPS: Final = frozenset(ascii_letters + digits + "-_/=")
_NOT_IN_NAMES: Final = frozenset(".*> \t\r\n\f\0")
_CODES_WITH_STATUS_500: Final = (10012, 10052, 10074)  # All others have the status 400.

_DEFAULT_MAX_WAITING: Final = 512
_DEFAULT_MAX_ACK_PENDING: Final = 1000
_DEFAULT_ACK_WAIT_NS: Final = 30 * SECOND_NS
_DEFAULT_PRIORITY_TIMEOUT_NS: Final = 120 * SECOND_NS
_DEFAULT_INACTIVE_THRESHOLD_NS: Final = 5 * SECOND_NS  # Only for ephemeral consumers.

# In these fields, a negative value counts as 0.
_NOT_NEGATIVE: Final = (
    "max_waiting",
    "max_batch",
    "max_expires",
    "max_bytes",
    "idle_heartbeat",
    "inactive_threshold",
)
# The fields that the `consumer_limits` of a stream can limit, with their error codes.
STREAM_LIMITS: Final = {"max_ack_pending": 10121, "inactive_threshold": 10153}
# What an update may not change, with its name in the error.
_FIXED: Final = {
    "deliver_policy": "deliver policy",
    "mem_storage": "storage type",
    "opt_start_seq": "start sequence",
    "start_ms": "start time",
    "ack_policy": "ack policy",
    "idle_heartbeat": "heart beats",
    "flow_control": "flow control",
    "max_waiting": "max waiting",
    "is_stored": "durable name",
}


class ConsumerConfig(msgspec.Struct, omit_defaults=True):
    """The field `config` of requests and replies. Durations are nanoseconds."""

    durable_name: str = ""
    name: str = ""
    description: str = ""
    deliver_policy: Literal[
        "all", "last", "new", "by_start_sequence", "by_start_time", "last_per_subject", "undefined"
    ] = "all"
    opt_start_seq: Count = 0
    opt_start_time: str = ""
    ack_policy: Literal["none", "all", "explicit", "flow_control"] = "none"
    ack_wait: Number = 0
    max_deliver: Number = 0
    backoff: tuple[Number, ...] = ()
    filter_subject: str = ""
    filter_subjects: tuple[str, ...] = ()
    replay_policy: Literal["instant", "original"] = "instant"
    rate_limit_bps: Count = 0
    sample_freq: str = ""
    max_waiting: Number = 0
    max_ack_pending: Number = 0
    flow_control: bool = False
    headers_only: bool = False
    max_batch: Number = 0
    max_expires: Number = 0
    max_bytes: Number = 0
    deliver_subject: str = ""
    deliver_group: str = ""
    idle_heartbeat: Number = 0
    inactive_threshold: Number = 0
    num_replicas: Number = 0
    mem_storage: bool = False
    metadata: dict[str, str] = {}
    pause_until: str = ""
    priority_groups: tuple[str, ...] = ()
    priority_policy: Literal["", "none", "overflow", "prioritized", "pinned_client"] = "none"
    priority_timeout: Number = 0

    @property
    def filters(self) -> list[bytes]:
        """Return the subject filters. An empty list means all subjects."""
        if self.filter_subject:
            return [self.filter_subject.encode()]
        return [each.encode() for each in self.filter_subjects]

    @property
    def filter_tokens(self) -> int:
        """The number of tokens in all filters, which measures their memory and their work."""
        return sum(each.count(b".") + 1 for each in self.filters)

    @property
    def start_ms(self) -> int:
        return parse_time_ms(self.opt_start_time)

    @property
    def is_stored(self) -> bool:
        """Whether the consumer survives a restart."""
        return bool(self.durable_name) or not self.mem_storage

    def ack_wait_s(self, deliveries: int) -> float:
        """How long a client has for the acknowledgement of this delivery of a message."""
        if not self.backoff:
            return self.ack_wait / SECOND_NS
        index = min(deliveries, len(self.backoff)) - 1  # The last value repeats.
        return self.backoff[index] / SECOND_NS

    def shown(self) -> dict[str, Any]:
        """Return the configuration as a reply shows it, with the fields that clients require."""
        always = {
            "deliver_policy": "all",
            "ack_policy": "none",
            "replay_policy": "instant",
            "num_replicas": 0,
        }
        levels = {
            "_nats.req.level": "1" if self.pause_until or self.priority_groups else "0",
            "_nats.level": str(API_LEVEL),
        }
        return always | dict(msgspec.to_builtins(self)) | {"metadata": self.metadata | levels}


def read_body[Body: msgspec.Struct](payload: bytes, kind: type[Body]) -> Body:
    """Parse the JSON body of a request. Raises 10025 if it is invalid."""
    return _strictly_typed(decoded(payload, dict[str, Any]), kind)


def _strictly_typed[Body: msgspec.Struct](fields: dict[str, Any], kind: type[Body]) -> Body:
    """Convert fields to a struct. An unknown field is an error unless its value is empty."""
    known = {}
    for name, value in fields.items():
        if name not in kind.__struct_fields__:
            if value:
                raise invalid_json(f'unknown field "{name[:40]}"')
        elif value is not None:
            known[name] = value
    return typed(known, kind)


def parse_time_ms(text: str) -> int:
    """Parse a time in the form of RFC 3339. Return 0 for an empty text, or a time before 1970."""
    if not text:
        return 0
    try:
        time = datetime.fromisoformat(text)
    except ValueError:
        time = None
    if time is None or time.tzinfo is None:
        raise invalid_json(f"{text[:40]!r} is not a time such as 2030-01-31T12:00:00Z")
    return max(0, round(time.timestamp() * 1_000_000) // 1000)


def parse_config(
    fields: dict[str, Any], stream_limits: dict[str, int], *, is_pedantic: bool = False
) -> ConsumerConfig:
    """Return the configuration of a request, with its defaults.

    `stream_limits` is the field `consumer_limits` of the stream.
    """
    config = _strictly_typed(fields, ConsumerConfig)
    if is_pedantic:
        enforce(
            (is_broken, 10157, f"pedantic mode: {reason}")
            for is_broken, reason in _corrections(config, stream_limits)
        )
    for name in _NOT_NEGATIVE:
        setattr(config, name, max(getattr(config, name), 0))
    if config.deliver_policy == "undefined":
        config.deliver_policy = "all"
    if not config.deliver_subject:
        config.max_waiting = config.max_waiting or _DEFAULT_MAX_WAITING
    config.priority_policy = config.priority_policy or "none"
    if config.priority_policy == "pinned_client" and config.priority_timeout <= 0:
        config.priority_timeout = _DEFAULT_PRIORITY_TIMEOUT_NS
    _set_ack_defaults(config, stream_limits)
    if not config.inactive_threshold:
        default_ns = 0 if config.durable_name else _DEFAULT_INACTIVE_THRESHOLD_NS
        config.inactive_threshold = stream_limits.get("inactive_threshold") or default_ns
    config.metadata = {
        name: value for name, value in config.metadata.items() if not name.startswith("_nats.")
    }
    # These calls only reject invalid times.
    parse_time_ms(config.pause_until)
    parse_time_ms(config.opt_start_time)
    return config


def _set_ack_defaults(config: ConsumerConfig, stream_limits: dict[str, int]) -> None:
    """Fill in nats-server's defaults for acknowledgements. The value -1 means no limit."""
    has_acks = config.ack_policy != "none"
    if config.max_deliver <= 0:
        config.max_deliver = -1
    if config.backoff:
        config.ack_wait = config.backoff[0]
    elif has_acks and not config.ack_wait:
        config.ack_wait = _DEFAULT_ACK_WAIT_NS
    config.max_ack_pending = max(config.max_ack_pending, -1)
    # `_push_rules` rejects a limit for a push consumer without acknowledgements.
    may_have_limit = has_acks or not config.deliver_subject
    if may_have_limit and not config.max_ack_pending:
        default = _DEFAULT_MAX_ACK_PENDING if has_acks else 0
        config.max_ack_pending = stream_limits.get("max_ack_pending") or default


def _corrections(
    config: ConsumerConfig, stream_limits: dict[str, int]
) -> Iterator[tuple[object, str]]:
    """The values that `parse_config` would replace.

    A client with `pedantic` wants an error instead.
    """
    for name in ("max_deliver", "max_ack_pending"):
        yield getattr(config, name) < -1, f"{name} must be set to -1"
    for name in (*_NOT_NEGATIVE, "priority_timeout"):
        yield getattr(config, name) < 0, f"{name} must not be negative"
    yield (
        config.backoff and config.ack_wait != config.backoff[0],
        "first backoff value has to equal ack_wait",
    )
    for name in STREAM_LIMITS:
        inherits_limit = stream_limits.get(name, 0) > 0 and getattr(config, name) == 0
        yield inherits_limit, f"{name} must be set if it's configured in stream limits"


def enforce(rules: Iterator[Rule]) -> None:
    """Raise the error of the first rule that is broken."""
    for is_broken, err_code, description in rules:
        if is_broken:
            status = 500 if err_code in _CODES_WITH_STATUS_500 else 400
            raise JetStreamError(status, err_code, description)


def check_config(config: ConsumerConfig, stream_limits: dict[str, int]) -> None:
    """Raise the error for a configuration that is wrong, or that mq9 does not support."""
    enforce(_general_rules(config))
    enforce(_push_rules(config) if config.deliver_subject else _pull_rules(config))
    enforce(_filter_rules(config))
    enforce(_start_rules(config))
    enforce(_priority_rules(config))
    enforce(limit_rules(config, stream_limits))


def limit_rules(config: ConsumerConfig, stream_limits: dict[str, int]) -> Iterator[Rule]:
    """The rules of the field `consumer_limits` of a stream."""
    for name, err_code in STREAM_LIMITS.items():
        limit = stream_limits.get(name, 0)
        yield (
            0 < limit < getattr(config, name),
            err_code,
            f"consumer {name.replace('_', ' ')} exceeds system limit of {limit}",
        )


def _general_rules(config: ConsumerConfig) -> Iterator[Rule]:
    names = config.name + config.durable_name
    yield "/" in names or "\\" in names, 10127, "Consumer name can not contain path separators"
    yield (
        not _NOT_IN_NAMES.isdisjoint(names),
        10103,
        "consumer name can not contain '.', '*', '>' or white space",
    )
    yield (
        len(config.name.encode()) > _NAME_BYTES_MAX,
        10102,
        f"consumer name is too long, maximum allowed is {_NAME_BYTES_MAX}",
    )
    yield (
        config.durable_name not in ("", config.name),
        10132,
        "Consumer Durable and Name have to be equal if both are provided",
    )
    yield config.num_replicas < 0, 10133, "replicas count cannot be negative"
    yield any(each < 0 for each in config.backoff), 10184, "consumer backoff needs to be positive"
    yield config.ack_wait < 0, 10183, "consumer ack wait needs to be positive"
    yield (
        0 < config.max_deliver < len(config.backoff),
        10116,
        "max deliver is required to be > length of backoff values",
    )
    too_long = f"consumer description is too long, maximum allowed is {_DESCRIPTION_MAX}"
    yield len(config.description) > _DESCRIPTION_MAX, 10107, too_long
    too_large = f"consumer configuration with metadata exceeds maximum size of {CONSUMER_CONFIG_BYTES_MAX} bytes"
    yield len(msgspec.json.encode(config)) > CONSUMER_CONFIG_BYTES_MAX, 10135, too_large
    percent = config.sample_freq.removesuffix("%")
    is_percent = percent.isascii() and percent.isdigit() and len(percent) < 10
    yield (
        config.sample_freq and not is_percent,
        10095,
        "consumer sampling frequency must be a percentage",
    )
    yield config.replay_policy != "instant", 10182, "mq9 does not support replay_policy original"
    yield config.ack_policy == "flow_control", 10181, "mq9 does not support ack_policy flow_control"


def _priority_rules(config: ConsumerConfig) -> Iterator[Rule]:
    groups = config.priority_groups
    has_policy = config.priority_policy != "none"
    yield (
        has_policy and config.deliver_subject,
        10178,
        "priority groups can not be used with push consumers",
    )
    yield (
        has_policy and not groups,
        10159,
        "Setting PriorityPolicy requires at least one PriorityGroup to be set",
    )
    yield (
        groups and not has_policy,
        10196,
        "consumer can not have priority groups when policy is none",
    )
    yield (
        config.priority_timeout > 0 and not has_policy,
        10197,
        "PinnedTTL cannot be set when PriorityPolicy is none",
    )
    yield "" in groups, 10161, "Group name cannot be an empty string"
    is_wrong = any(len(each) > _GROUP_MAX or not _IN_GROUPS.issuperset(each) for each in groups)
    yield (
        is_wrong,
        10162,
        "Valid priority group name must match A-Z, a-z, 0-9, -_/=)+ and may not exceed 16 characters",
    )


def _push_rules(config: ConsumerConfig) -> Iterator[Rule]:
    subject = config.deliver_subject.encode()
    yield not is_literal(subject), 10079, "consumer deliver subject has wildcards"
    yield not is_valid(subject), 10112, "invalid push consumer deliver subject"
    yield config.max_waiting, 10080, "consumer in push mode can not set max waiting"
    yield (
        config.max_ack_pending > 0 and config.ack_policy == "none",
        10082,
        "consumer requires ack policy for max ack pending",
    )
    yield (
        0 < config.idle_heartbeat < SECOND_NS // 10,
        10083,
        "consumer idle heartbeat needs to be >= 100ms",
    )
    yield (
        config.flow_control and not config.idle_heartbeat,
        10108,
        "consumer with flow control also needs heartbeats",
    )


def _pull_rules(config: ConsumerConfig) -> Iterator[Rule]:
    yield config.rate_limit_bps, 10086, "consumer in pull mode can not have rate limit set"
    yield config.idle_heartbeat, 10088, "consumer idle heartbeat requires a push based consumer"
    yield config.flow_control, 10089, "consumer flow control requires a push based consumer"
    yield (
        0 < config.max_expires < SECOND_NS // 1000,
        10115,
        "consumer max request expires needs to be >= 1ms",
    )


def _filter_rules(config: ConsumerConfig) -> Iterator[Rule]:
    filters = config.filters
    has_both = config.filter_subject and config.filter_subjects
    yield has_both, 10136, "consumer cannot have both FilterSubject and FilterSubjects specified"
    yield b"" in filters, 10139, "consumer filter in FilterSubjects cannot be empty"
    yield (
        len(filters) > CONSUMER_FILTERS_MAX,
        10012,
        f"a consumer can have {CONSUMER_FILTERS_MAX} filters",
    )
    yield not all(map(is_valid, filters)), 10052, "invalid subject"
    patterns = PatternSet(filters)
    # `including` returns one bit for each filter, and each filter includes itself.
    includes_another = any(patterns.including(each).bit_count() > 1 for each in filters)
    yield includes_another, 10138, "consumer subject filters cannot overlap"


def _start_rules(config: ConsumerConfig) -> Iterator[Rule]:
    policy = config.deliver_policy
    start = f"consumer delivery policy is deliver {policy.replace('_', ' ')}, but optional"
    for option, value, its_policy in (
        ("start sequence", config.opt_start_seq, "by_start_sequence"),
        ("start time", config.opt_start_time, "by_start_time"),
    ):
        is_needed = policy == its_policy
        yield value and not is_needed, 10094, f"{start} {option} is also set"
        yield is_needed and not value, 10094, f"{start} {option} is not set"
    yield (
        policy == "last_per_subject" and not config.filters,
        10094,
        f"{start} filter subject is not set",
    )


def update_rules(old: ConsumerConfig, new: ConsumerConfig) -> Iterator[Rule]:
    """What an update may not change."""
    yield (
        new.deliver_subject and not old.deliver_subject,
        10012,
        "can not update pull consumer to push based",
    )
    yield (
        old.deliver_subject and not new.deliver_subject,
        10012,
        "can not update push consumer to pull based",
    )
    for field, name in _FIXED.items():
        yield getattr(old, field) != getattr(new, field), 10012, f"{name} can not be updated"
