"""The rules for `mirror` and `sources` of a stream, with the error codes of nats-server.

`check_copies` needs only the new configuration. `OriginCheck` then reads the configurations of the
*origins*, the streams to copy from, which can be on other brokers.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from broker_node.protocols.jetstream.streams.config import NOT_IN_NAMES, Source, StreamConfig
from broker_node.protocols.jetstream.streams.errors import JetStreamError
from broker_node.protocols.jetstream.streams.overlaps import first_overlap, has_included
from broker_node.protocols.jetstream.streams.subjects import PatternSet, is_literal, is_valid
from mq9.common.config.limits import (
    STREAM_CONFIG_BYTES_MAX,
    STREAM_COPY_HOPS_MAX,
    STREAM_NAME_BYTES_MAX,
    STREAM_SOURCES_MAX,
    STREAM_SUBJECT_BYTES_MAX,
)

if TYPE_CHECKING:
    from broker_node.core import Done
    from broker_node.protocols.jetstream.streams.directory import Directory


class _Codes(NamedTuple):
    """The error code for each part of a mirror, or of a source, that can be wrong."""

    word: str  # "mirror" or "source", for the text of the error
    name: int
    two_filters: int
    filter: int
    destination: int
    overlap: int
    consumer: int


_MIRROR: Final = _Codes(
    word="mirror",
    name=10142,
    two_filters=10150,
    filter=10151,
    destination=10154,
    overlap=10152,
    consumer=10213,
)
_SOURCE: Final = _Codes(
    word="source",
    name=10141,
    two_filters=10144,
    filter=10145,
    destination=10146,
    overlap=10147,
    consumer=10215,
)
# Each field that a mirror cannot have, with the code and the text of its error.
_NOT_IN_MIRRORS: Final = (
    ("first_seq", 10143, "have first sequence configured"),
    ("subjects", 10034, "contain subjects"),
    ("sources", 10031, "also contain other sources"),
    ("allow_msg_counter", 10173, "also calculate counters"),
    ("allow_atomic", 10198, "also use atomic publishing"),
    ("allow_batched", 10209, "also use batch publishing"),
    ("allow_msg_schedules", 10186, "also schedule messages"),
    ("subject_delete_marker_ttl", 10052, "have subject delete markers"),
)


def check_copies(config: StreamConfig) -> None:
    """Raise an error if the mirror or a source is wrong."""
    fields = config.as_dict()
    if config.mirror is not None:
        for field, err_code, text in _NOT_IN_MIRRORS:
            if fields.get(field):
                raise JetStreamError(400, err_code, f"stream mirrors can not {text}")
        _check_source(config.mirror, _MIRROR)
    if config.sources and fields.get("allow_msg_schedules"):
        raise JetStreamError(400, 10187, "stream source can not also schedule messages")
    if config.sources and fields.get("allow_msg_counter"):
        raise JetStreamError(500, 10052, "mq9 does not support sources in a stream with counters")
    for source in config.sources:
        _check_source(source, _SOURCE)
    if len({source.identity for source in config.sources}) < len(config.sources):
        raise JetStreamError(400, 10140, "duplicate source configuration detected")


def _is_name(name: str) -> bool:
    return 0 < len(name.encode()) <= STREAM_NAME_BYTES_MAX and not NOT_IN_NAMES & set(name)


def _check_source(source: Source, codes: _Codes) -> None:
    """Check one mirror or source, and clear its empty `external` and `domain`."""
    word = codes.word
    if source.domain or any((source.external or {}).values()):
        raise JetStreamError(
            500,
            10052,
            f"mq9 does not support an external {word}: it has no accounts and no domains",
        )
    source.external = source.domain = None
    if not _is_name(source.name):
        raise JetStreamError(400, codes.name, f"{word.removesuffix('e')}ed stream name is invalid")
    _check_subjects(source, codes)
    if (consumer := source.consumer) is not None:
        to = consumer.deliver_subject.encode()
        # The consumer decides the start and the filter.
        has_own_start = source.opt_start_seq or source.opt_start_time
        is_valid_consumer = _is_name(consumer.name) and is_valid(to) and is_literal(to)
        if has_own_start or source.filter_subject or not is_valid_consumer:
            raise JetStreamError(400, codes.consumer, f"stream {word} consumer config is invalid")


def _check_subjects(source: Source, codes: _Codes) -> None:
    word = codes.word
    patterns = source.patterns
    if source.filter_subject and source.subject_transforms:
        text = f"{word} with multiple subject transforms cannot also have a single subject filter"
        raise JetStreamError(400, codes.two_filters, text)
    if len(patterns) > STREAM_SOURCES_MAX:
        raise JetStreamError(
            500, 10052, f"a {word} can have up to {STREAM_SOURCES_MAX} subject transforms"
        )
    for pattern in patterns:
        if not is_valid(pattern) or len(pattern) > STREAM_SUBJECT_BYTES_MAX:
            raise JetStreamError(
                400, codes.filter, f"{word} transform source: invalid subject {pattern.decode()}"
            )
    # The filters of a source may overlap, unless one includes another.
    has_conflict = first_overlap(patterns) if codes is _MIRROR else has_included(patterns)
    if has_conflict:
        raise JetStreamError(400, codes.overlap, f"{word} filters can not overlap")
    if {*b"\r\n\0"} & set(source.mapping_text):  # the text is in a header of each copy
        raise JetStreamError(400, codes.destination, f"{word} transform: invalid destination")
    try:
        source.transforms()
    except ValueError as failure:
        raise JetStreamError(400, codes.destination, f"{word} transform: {failure}") from None


def wrong_retention(name: str, retention: str) -> JetStreamError:
    """The error for an origin that can remove a message before its copies have it."""
    return JetStreamError(
        500,
        10052,
        f"mq9 copies only from streams with the retention limits, and {name} has {retention}",
    )


def _cycle() -> JetStreamError:
    return JetStreamError(500, 10052, "detected cycle")


class _Origin(StreamConfig, forbid_unknown_fields=False):
    """The configuration of an origin, whose broker can have a later release."""


class _Info(msgspec.Struct):
    config: _Origin


class OriginCheck:
    """Compares a new configuration with the origins that exist, and with their origins.

    It searches breadth first for a cycle, with one `Directory.describe` for each depth. The direct
    origins must also have a suitable retention and message size. A mirror takes `mirror_direct`
    from its origin. `done` is called once.
    """

    def __init__(
        self, directory: Directory, config: StreamConfig, account: str, done: Done
    ) -> None:
        self._directory = directory
        self._config = config
        self._account = account
        self._done = done
        self._seen = {config.name}
        self._depth = 0

    def start(self) -> None:
        """Begin the check, and call `done` at its end.

        A cycle that is too far away is not found. The headers of its messages end it.
        """
        names = {source.name for source in self._config.origins}
        if self._config.name in names:
            self._done(_cycle())
        else:
            self._follow(names)

    def _follow(self, origins: set[str]) -> None:
        names = sorted(origins - self._seen)[:STREAM_SOURCES_MAX]
        self._seen.update(names)
        self._depth += 1
        if names and self._depth <= STREAM_COPY_HOPS_MAX:
            self._directory.describe(names, self._account, self._on_described, is_brief=False)
        else:
            self._done(None)

    def _on_described(self, infos: dict[str, Any], _missing: list[str]) -> None:
        self._directory.steps.run_all(self._account, self._check(infos))

    def _check(self, infos: dict[str, Any]) -> Iterator[int]:
        """Check the origins of one depth in steps, and then follow their own origins."""
        names: set[str] = set()
        own = PatternSet(self._config.patterns)
        size_bytes = 0
        is_direct = self._depth == 1
        for info in infos.values():
            size_bytes += len(info)
            if size_bytes > STREAM_CONFIG_BYTES_MAX:
                size_bytes = len(info)
                yield 0
            origin = msgspec.json.decode(info, type=_Info).config
            if is_direct and (failure := self._obstacle(origin)) is not None:
                self._done(failure)
                return
            if any(self._is_cycle(source, own) for source in origin.origins):
                self._done(_cycle())
                return
            if is_direct and self._config.mirror is not None:
                self._config.mirror_direct = origin.allow_direct
            names.update([source.name for source in origin.origins])
        self._follow(names)

    def _is_cycle(self, source: Source, own: PatternSet) -> bool:
        """Whether a source of an origin leads back to this stream.

        Streams can be sources of each other if their filters exclude the messages that would
        return.
        """
        if source.name != self._config.name:
            return False
        if self._config.mirror is not None or not source.patterns:
            return True
        return any(map(own.overlapping, source.patterns))

    def _obstacle(self, origin: StreamConfig) -> JetStreamError | None:
        """Return the error if the new stream cannot copy from this origin."""
        if origin.retention != "limits":
            return wrong_retention(origin.name, origin.retention)
        if not 0 < self._config.max_msg_size < origin.max_msg_size:
            return None
        if self._config.mirror is not None:
            return JetStreamError(400, 10030, "stream mirror must have max message size >= source")
        return JetStreamError(400, 10046, "stream source must have max message size >= target")
