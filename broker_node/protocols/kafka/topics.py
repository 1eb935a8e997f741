"""Topics: what Kafka clients read. Mailboxes, streams and the audit log have one interface.

    topic                  partitions                  offset                key
    ADDRESS of a mailbox   1                           id of the message     kafka-key or mq9-key
    $js.NAME of a stream   1                           sequence              subject
    mq9.audit              1; in a cluster, one for    number of the event   mailbox
                           each slot

Ids of messages that were deleted or have expired are missing, as in a compacted topic of Kafka.
"""

import asyncio
import json
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, Protocol

from broker_node.core import (
    FROM_ID,
    Broker,
    FetchParams,
    Mailbox,
    Partition,
    Request,
    SlotAudit,
    wait,
)
from broker_node.protocols.kafka.brokers import Brokers
from broker_node.protocols.kafka.client import KafkaClient
from broker_node.protocols.kafka.headers import record_of
from broker_node.protocols.kafka.records import Record
from mq9.common.base.clock import stored_ms
from mq9.common.config.limits import QUERY_MESSAGES_MAX
from mq9.errors import Mq9Error, NotLoaded, error
from mq9.protocol.message import Fetched, shifted
from mq9.protocol.returned import is_for_one_group

AUDIT: Final = "mq9.audit"
_POLL_S: Final = 0.2  # between two looks at the next offset of the audit log, which is in memory


class Topic(Protocol):
    """One partition of a topic, which this broker leads."""

    @property
    def first_offset(self) -> int: ...

    @property
    def next_offset(self) -> int:
        """The offset of the next new record."""

    @property
    def is_paused(self) -> bool:
        """Whether consumers get no records now."""

    def is_removed(self, offset: int) -> bool:
        """Whether a limit has removed the records from `offset` on, so the topic begins later.

        The offset 0 means the beginning of the topic, and is never removed.
        """

    async def read(self, offset: int, limit: int, bytes_max: int) -> tuple[list[Record], int]:
        """The records from `offset` on, and the offset behind the last one that was examined."""

    def on_delivered(self, records: Sequence[Record]) -> None:
        """The client gets these records: add an event to the audit log."""

    async def offset_at(self, time_ms: int) -> int:
        """The offset of the first record of this time, or of a later one."""

    def notify(self, owner: int, offset: int, wait_ms: int, on_record: Callable[[], None]) -> None:
        """Call `on_record` when there is a record from `offset` on, unless `stop` comes first."""

    def stop(self, owner: int) -> None:
        """End the calls of `notify` with this owner."""


class MailboxTopic:
    """A mailbox as a topic."""

    def __init__(
        self, client: KafkaClient, request: Request, partition: Partition, mailbox: Mailbox
    ) -> None:
        """Present a mailbox to one client. `request` is the QUERY that finds the mailbox."""
        self._client = client
        self._request = request
        self._partition = partition
        self._mailbox = mailbox

    @property
    def first_offset(self) -> int:
        return self._partition.reader.first_id_at(self._mailbox, 0)

    @property
    def next_offset(self) -> int:
        return self._mailbox.visible_id + 1

    @property
    def is_paused(self) -> bool:
        return self._mailbox.definition.current_pause(self._partition.clock) is not None

    def is_removed(self, offset: int) -> bool:
        definition = self._mailbox.definition
        if definition.stream:
            if _is_compacted(definition.stream):
                return False
        elif offset > definition.removed_id:  # No limit has removed a message from here on.
            return False
        return 0 < offset < self.first_offset

    async def read(self, offset: int, limit: int, bytes_max: int) -> tuple[list[Record], int]:
        found: list[Fetched] = []
        scan = self._partition.reader.query(
            self._mailbox, (), offset - 1, min(limit, QUERY_MESSAGES_MAX), found, bytes_max
        )
        last_id = await self._client.scan(self._partition, self._mailbox, scan)
        is_stream = self._mailbox.stream is not None
        readable = [each for each in found if not is_for_one_group(each.message.header)]
        items = shifted(readable, self._partition.clock.shift_ms)
        return [record_of(item, is_stream) for item in items], last_id + 1

    def on_delivered(self, records: Sequence[Record]) -> None:
        self._client.on_mailbox_read(self._request, self._partition, records)

    async def offset_at(self, time_ms: int) -> int:
        time_ms = stored_ms(self._partition.clock, time_ms)
        while True:
            try:
                return self._partition.reader.first_id_at(self._mailbox, time_ms)
            except NotLoaded as missing:
                load = partial(missing.load, account=self._client.port.account.name)
            await wait(load)

    def notify(self, owner: int, offset: int, wait_ms: int, on_record: Callable[[], None]) -> None:
        def on_fetched(failure: Mq9Error | None, _: list[Fetched]) -> None:
            # If a limit forbids waiting here, the Fetch waits for its whole time instead.
            if failure is None or failure.code != "LIMIT_EXCEEDED":
                on_record()

        account = self._client.port.account.name
        params = FetchParams(
            owner,
            group="",
            wait_ms=wait_ms,
            deliver=FROM_ID,
            start=offset,
            budget=1,
            account=account,
        )
        self._partition.fetcher.fetch(self._mailbox, params, on_fetched)

    def stop(self, owner: int) -> None:
        self._partition.fetcher.on_disconnected(owner)


def _is_compacted(stream: str) -> bool:
    """Whether the only limit in a stream's configuration replaces messages with newer ones.

    A reader then has lost nothing, and must not reset its offset.
    """
    config = json.loads(stream)
    if config["retention"] != "limits":
        return False
    if any(config[name] > 0 for name in ("max_msgs", "max_bytes", "max_age")):
        return False
    per_subject: int = config["max_msgs_per_subject"]
    return per_subject > 0


class AuditTopic:
    """A partition of the audit log as a topic."""

    is_paused = False

    def __init__(self, client: KafkaClient, audit: SlotAudit) -> None:
        self._client = client
        self._audit = audit
        self._timer: asyncio.TimerHandle | None = None

    @property
    def first_offset(self) -> int:
        return self._audit.first_offset

    @property
    def next_offset(self) -> int:
        return self._audit.next_offset

    def is_removed(self, offset: int) -> bool:
        return 0 < offset < self.first_offset

    async def read(self, offset: int, limit: int, bytes_max: int) -> tuple[list[Record], int]:
        events = self._audit.read(max(offset, self._audit.first_offset), limit, bytes_max)
        read_offset = events[-1].offset + 1 if events else offset
        return [Record(*event) for event in events], read_offset

    def on_delivered(self, records: Sequence[Record]) -> None:
        self._client.on_audit_read()

    async def offset_at(self, time_ms: int) -> int:
        return self._audit.offset_at(time_ms)

    def notify(self, owner: int, offset: int, wait_ms: int, on_record: Callable[[], None]) -> None:
        if self._audit.next_offset > offset:
            on_record()
        else:
            self._timer = asyncio.get_running_loop().call_later(
                _POLL_S, self.notify, owner, offset, wait_ms, on_record
            )

    def stop(self, owner: int) -> None:
        if self._timer is not None:
            self._timer.cancel()


class Topics:
    """Finds topics for clients."""

    def __init__(self, broker: Broker, brokers: Brokers) -> None:
        self._broker = broker
        self._brokers = brokers

    def open(self, client: KafkaClient, name: str, number: int) -> Topic:
        """A partition of a topic that the client may read, and that this broker leads.

        Otherwise raises an Mq9Error: UNAVAILABLE if another broker leads it.
        """
        if name == AUDIT:
            return self._open_audit(client, number)
        request = client.query(name)
        _, partition = self._broker.cluster.find_partition(request.argument)
        if number != 0:
            raise _unknown(name)
        if partition is None:
            raise _moved()
        if request.argument in partition.mailboxes.retired:  # A failover can undo the removal.
            raise _moved()
        mailbox = partition.mailboxes.find(request.argument, request.owner_hash)
        return MailboxTopic(client, request, partition, mailbox)

    def _open_audit(self, client: KafkaClient, number: int) -> AuditTopic:
        if not client.may_read_audit() or not 0 <= number < self.audit_partitions:
            raise _unknown(AUDIT)
        partition = self._brokers.partition(number)
        if partition is None:
            raise _moved()
        if partition.audit is None:
            raise _unknown(AUDIT)
        return AuditTopic(client, partition.audit.logs[number])

    def has_audit(self, client: KafkaClient) -> bool:
        """Whether there is an audit log that the client may read."""
        return client.may_read_audit() and self._broker.audit is not None

    @property
    def audit_partitions(self) -> int:
        """The number of partitions of the audit log."""
        return self._brokers.slots if self._brokers.is_cluster else 1


def _unknown(name: str) -> Mq9Error:
    return error("MAILBOX_NOT_FOUND", name=name)


def _moved() -> Mq9Error:
    return error("UNAVAILABLE", reason="another broker leads the topic")
