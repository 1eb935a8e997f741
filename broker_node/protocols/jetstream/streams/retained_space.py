"""How much space the retained messages of each user need, so that no user can take all of it. It counts for the quota too.

The first header line of a stored message names its account. A new leader counts the messages in the background, and until then
it permits too much rather than too little.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Generator
from typing import Final
from urllib.parse import quote, unquote

from broker_node.core import ResourceUse, ignore_result
from broker_node.protocols.jetstream.streams.stream import Stream
from broker_node.protocols.jetstream.streams.stream_writer import Step
from broker_node.protocols.jetstream.streams.subjects import ALL
from mq9.access.principal import Principal
from mq9.errors import error
from mq9.limits import MQTT_RETAINED_BYTES_MAX, STREAM_STEP_ROWS
from mq9.protocol.message import StoredMessage
from mq9.shares import Shares

_START: Final = b"NATS/1.0\r\n"
_ACCOUNT: Final = _START + b"mqtt-account: "
_ROWS_BYTES: Final = 200  # of the keys and the index of a message


def with_account(header: bytes, account: str) -> bytes:
    """The header block to store."""
    return b"%b%b\r\n%b" % (_ACCOUNT, quote(account).encode(), header.removeprefix(_START))


def without_account(header: bytes) -> bytes:
    """Return the header block without its account: the inverse of `with_account`."""
    return _START + header[header.index(b"\r\n", len(_ACCOUNT)) + 2 :]


def _usage(message: StoredMessage) -> tuple[str, int]:
    header = message.header
    account = unquote(header[len(_ACCOUNT) : header.index(b"\r\n", len(_ACCOUNT))].decode())
    return account, _ROWS_BYTES + 3 * len(message.reply) + len(header) + len(message.payload)


class RetainedSpace:
    """Follows the durable changes of the stream."""

    def __init__(self, stream: Stream) -> None:
        self._stream = stream
        self._bytes = Shares(MQTT_RETAINED_BYTES_MAX)
        self._in_quotas: Counter[str] = Counter()
        self._uncounted = range(1, stream.last_seq + 1)
        stream.watchers.append(self)
        if self._uncounted:
            stream.trimmer.run(self._count(), ignore_result)

    @classmethod
    def of(cls, stream: Stream) -> RetainedSpace:
        return next((each for each in stream.watchers if isinstance(each, cls)), None) or cls(
            stream
        )

    def _count(self) -> Generator[int, None, None]:
        while left := self._uncounted:
            entries, position = self._stream.read_after(left.start - 1, ALL, STREAM_STEP_ROWS)
            for entry in entries:
                if entry.seq in left:
                    self._add(*_usage(entry.message))
            self._uncounted = range(position + 1, left.stop)
            yield len(entries)

    def __call__(self, step: Step) -> None:
        """Count a message that was added or removed."""
        if step.seq not in self._uncounted:
            account, size = _usage(step.message)
            self._add(account, size if step.is_added else -size)

    def _add(self, account: str, size: int) -> None:
        self._bytes.add(account, size)
        if not self._stream.is_closed:
            self._count_in_quota(account, size)

    def _count_in_quota(self, account: str, size: int) -> None:
        self._stream.partition.mailboxes.quotas.add(Principal(account), ResourceUse(bytes=size))
        self._in_quotas[account] += size
        if not self._in_quotas[account]:
            del self._in_quotas[account]

    def close(self) -> None:
        """Return the space to the quotas, because this broker no longer serves the stream."""
        for account, size in list(self._in_quotas.items()):
            self._count_in_quota(account, -size)

    def check(self, message: StoredMessage, room_bytes: float) -> None:
        """Raise LIMIT_EXCEEDED if its account has no room for the message. It can always replace a larger one of its own."""
        account, size = _usage(message)
        if self._has_room(account, size, room_bytes):
            return
        writer = self._stream.writer
        seq = writer.head(message.reply)[0]
        replaced = writer.find(seq) if seq else None
        owner, freed = _usage(replaced.message) if replaced is not None else (None, 0)
        if owner != account or (
            size > freed and not self._has_room(account, size - freed, room_bytes)
        ):
            used = self._bytes.of(account)
            raise error(
                "LIMIT_EXCEEDED",
                reason=f"the retained messages of {account or 'the operator'} need {used} bytes already",
            )

    def _has_room(self, account: str, size: int, room_bytes: float) -> bool:
        return self._bytes.has_room(account, size) and size <= room_bytes
