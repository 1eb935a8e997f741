"""Counts the space of each user's retained MQTT messages, so that no user can take all of it.

All users share one hidden stream (../api/retained.py), so the first header line of a stored message
names its account. The space counts for the quota of this account too. A new leader counts the
messages in the background, and until then it permits too much rather than too little.
"""

from collections import Counter
from collections.abc import Generator
from typing import Final
from urllib.parse import quote, unquote

from broker_node.core import Principal, ResourceUse, ignore_result
from broker_node.protocols.jetstream.streams.stream import Stream
from broker_node.protocols.jetstream.streams.stream_writer import Step
from broker_node.protocols.jetstream.streams.subjects import ALL
from mq9.common.base.shares import Shares
from mq9.common.config.limits import MQTT_RETAINED_BYTES_MAX, STREAM_STEP_ROWS
from mq9.errors import error
from mq9.protocol.message import StoredMessage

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
    """Return the account of a message, and its bytes. Three rows contain its subject."""
    header = message.header
    account = unquote(header[len(_ACCOUNT) : header.index(b"\r\n", len(_ACCOUNT))].decode())
    return account, _ROWS_BYTES + 3 * len(message.reply) + len(header) + len(message.payload)


class RetainedSpace:
    """The space of each account. It is a watcher of the stream, and gets its durable changes.

    Each durable message is either counted, or has a sequence in `_uncounted`. `_in_quotas` is what
    this object has added to the quotas, and returns at `close`.
    """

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
        """Return the instance that watches this stream, or a new one."""
        for watcher in stream.watchers:
            if isinstance(watcher, cls):
                return watcher
        return cls(stream)

    def _count(self) -> Generator[int]:
        """A job that counts the messages that the stream had at the start."""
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

    def check(self, message: StoredMessage, bytes_left: float) -> None:
        """Raise LIMIT_EXCEEDED if the account of a message has no capacity for it.

        `bytes_left` is what its quota has left. It can always replace a larger message of its own.
        """
        account, size = _usage(message)
        if self._has_capacity(account, size, bytes_left):
            return
        writer = self._stream.writer
        seq = writer.summary(message.reply)[0]
        replaced = writer.find(seq) if seq else None
        if replaced is not None:
            owner, freed = _usage(replaced.message)
            growth = size - freed
            if owner == account and (
                growth <= 0 or self._has_capacity(account, growth, bytes_left)
            ):
                return
        user = account or "the operator"
        used = self._bytes.of(account)
        raise error(
            "LIMIT_EXCEEDED", reason=f"the retained messages of {user} need {used} bytes already"
        )

    def _has_capacity(self, account: str, size: int, bytes_left: float) -> bool:
        return self._bytes.has_capacity(account, size) and size <= bytes_left
