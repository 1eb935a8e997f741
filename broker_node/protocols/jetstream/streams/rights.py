"""The rights that a stream needs of its *author*, the last user that has configured it.

A stream stores, copies and republishes messages in the name of this user. ../api/grants.py checks
all these rights when the stream is configured. Each activity checks its own again while it runs,
because grants can be revoked or expire.

See docs/design/jetstream.md#mirrors.
"""

from math import inf
from typing import TYPE_CHECKING, Final

from broker_node.core import STREAM_PREFIX, Activity, Need
from broker_node.protocols.jetstream.streams.config import Source, StreamConfig, republished_pattern

if TYPE_CHECKING:
    from broker_node.protocols.jetstream.streams.stream import Stream

STORING: Final = Activity("stream")

# The stream `KV_name` of a bucket has the subjects `$KV.name.>`, and likewise for objects.
_BUCKET_PREFIXES: Final = {"KV": "$KV", "OBJ": "$O"}


def needs_of(config: StreamConfig) -> list[Need]:
    """Return the rights that a user needs to give a stream this configuration. Raises 10052."""
    needs = to_store(config.name, config.patterns)
    for source in config.origins:
        if source.name:
            needs += to_copy(config.name, source)
    if config.republish is not None:
        needs += to_republish(config.name, republished_pattern(config.republish))
    return needs


def to_store(stream: str, patterns: list[bytes]) -> list[Need]:
    """Return the rights that a stream needs to store these subjects.

    A stream reads its subjects as a subscriber does. The subjects of a bucket belong to its name,
    and not to a user.
    """
    kind, _, bucket = stream.partition("_")
    if kind in _BUCKET_PREFIXES:
        own = f"{_BUCKET_PREFIXES[kind]}.{bucket}.".encode()
        patterns = [pattern for pattern in patterns if not pattern.startswith(own)]
    needs = [Need("subscribe", pattern, is_unconditional=True) for pattern in patterns]
    return [*needs, _on_stream("manage", stream)] if needs else []


def to_copy(stream: str, source: Source) -> list[Need]:
    """Return the rights that a copy needs to read its origin and to write to its stream."""
    return [_on_stream("receive", source.name), _on_stream("manage", stream)]


def to_republish(stream: str, to: bytes) -> list[Need]:
    """Return the rights that a stream needs to republish to `to`, a subject or a pattern."""
    return [Need("publish", to, is_unconditional=True), _on_stream("receive", stream)]


def _on_stream(operation: str, name: str) -> Need:
    return Need(operation, STREAM_PREFIX + name.encode())


class Permit:
    """Checks whether the author has the rights for one activity of a stream.

    An activity can need hundreds of rights. So the result is cached until the access policy is
    replaced, or one of its decisions expires.
    """

    __slots__ = (
        "_access",
        "_activity",
        "_is_complete",
        "_needs",
        "_policy",
        "_stream",
        "_until_ms",
    )

    def __init__(self, stream: Stream, activity: Activity, needs: list[Need]) -> None:
        self._stream = stream
        self._activity = activity
        self._needs = needs
        self._access = stream.partition.mailboxes.access
        self._policy: object = None  # for which the result is valid
        self._until_ms = inf
        self._is_complete = True

    def refer_weakly(self, stream: Stream) -> None:
        """See `Stream.end_cycles`."""
        self._stream = stream

    def check(self) -> bool:
        """Whether the author has all rights. If not, the activity counts as stopped."""
        is_expired = (
            self._until_ms < inf and self._until_ms <= self._stream.partition.clock.real_ms()
        )
        if is_expired or self._policy is not self._access.policy:
            self._decide()
        return self._is_complete

    def _decide(self) -> None:
        mailbox = self._stream.mailbox
        author = mailbox.definition.author if self._needs else None
        access = self._access.access_of_author(author)
        ends = []
        if access is not None:
            ends = [
                access.decide(need.operation, need.where).valid_until_ms for need in self._needs
            ]
        self._policy = self._access.policy
        self._until_ms = min(ends, default=inf)
        stops = self._stream.partition.mailboxes.stops
        self._is_complete = stops.permits(self._activity, mailbox.address, "", author, self._needs)
