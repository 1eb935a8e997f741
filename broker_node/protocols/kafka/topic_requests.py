"""The requests for topics: Metadata, DescribeConfigs, ListOffsets and Fetch.

Any broker answers the first two. Metadata tells the client who leads its topics, and only that
leader answers the other two, through a `Topic` of topics.py. Errors belong to single partitions,
and do not fail the request. A Fetch leases and acknowledges nothing, so one that must wait discards
what it has read, and reads again when a record arrives.
"""

import asyncio
import sys
from collections.abc import Callable
from ipaddress import ip_address
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from broker_node.core import ListPage, MailboxFilter, wait
from broker_node.protocols.kafka.brokers import NO_BROKER, Brokers
from broker_node.protocols.kafka.client import KafkaClient
from broker_node.protocols.kafka.codec import ProtocolError
from broker_node.protocols.kafka.configs import broker_configs, topic_configs
from broker_node.protocols.kafka.messages import (
    BROKER_RESOURCE,
    NO_EPOCH,
    TOPIC_RESOURCE,
    Config,
    ConfigResource,
    DescribeConfigsRequest,
    DescribeConfigsResponse,
    ErrorCode,
    FetchedPartition,
    FetchedTopic,
    FetchPartition,
    FetchRequest,
    FetchResponse,
    ListedPartition,
    ListOffsetsRequest,
    ListOffsetsResponse,
    MetadataRequest,
    MetadataResponse,
    PartitionMetadata,
    PartitionOffset,
    ResourceConfigs,
    TopicMetadata,
    TopicOffsets,
)
from broker_node.protocols.kafka.new_topics import NewTopics
from broker_node.protocols.kafka.records import Record, encode_batch, encode_gap
from broker_node.protocols.kafka.topic_names import may_be_secret
from broker_node.protocols.kafka.topics import AUDIT, Topic, Topics
from mq9.common.base.shares import network_of
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import (
    FETCH_BYTES_MAX,
    KAFKA_TOPICS_LISTED_MAX,
    KAFKA_WAIT_MS_MAX,
    QUERY_MESSAGES_MAX,
)
from mq9.errors import Mq9Error, StorageError, UnavailableError

if TYPE_CHECKING:
    from broker_node.core import Broker

# In place of a time in ListOffsets. Both beginnings are the same, as clients see no archive.
_END, _BEGINNING, _LATEST_TIME, _LOCAL_BEGINNING = -1, -2, -3, -4
_GATHER_S: Final = 0.05  # the pause of a Fetch that has records, but fewer than its `bytes_min`
# A list of topics waits this long for a new leader, which is enough for a usual failover.
_LIST_WAIT_S: Final = 5.0
_LIST_RETRY_S: Final = 0.1
_NAMES_PER_SLICE: Final = internal_bound("kafka.topic_requests.names_per_slice", 256)


class _Read(NamedTuple):
    """What a Fetch has found in one partition."""

    topic: Topic
    records: list[Record]
    end: int  # the next offset of the topic
    has_more: bool  # than the reply can contain


def error_code(failure: Mq9Error) -> ErrorCode:
    """Return the Kafka error for a topic. A forbidden topic looks like a missing one."""
    if isinstance(failure, UnavailableError):
        return ErrorCode.NOT_LEADER_OR_FOLLOWER
    if isinstance(failure, StorageError):
        return ErrorCode.KAFKA_STORAGE_ERROR
    return ErrorCode.UNKNOWN_TOPIC_OR_PARTITION


class TopicRequests:
    """Processes the topic requests of all clients."""

    def __init__(
        self, broker: Broker, brokers: Brokers, new_topics: NewTopics, new_id: Callable[[], int]
    ) -> None:
        """`new_id` returns the id of a new reader, which no connection has."""
        self._broker = broker
        self._brokers = brokers
        self._topics = Topics(broker, brokers)
        self._new_topics = new_topics
        self._new_id = new_id

    # --- Metadata ---------------------------------------------------------------------------------

    async def metadata(self, client: KafkaClient, request: MetadataRequest) -> MetadataResponse:
        """Which topics exist, and which broker leads them.

        Raises ProtocolError if a list of all topics would be incomplete. The reply has no field for
        an error, but clients keep their metadata and ask again if the connection closes.

        An incomplete list would make consumers with a pattern drop the topics that it lacks.
        """
        names = await self._list(client) if request.topics is None else request.topics
        # The leaders that have not replied. Each of their topics would otherwise wait for seconds.
        silent: set[int] = set()
        topics = [await self._describe(client, name, silent, request) for name in names]
        return MetadataResponse(
            self._brokers.addresses(), self._brokers.cluster_id, self._brokers.number, topics
        )

    async def known_to(self, client: KafkaClient) -> Callable[[str], bool]:
        """Return a test of whether a client may learn the name of a topic. Raises ProtocolError."""
        listed = set(await self._list(client))
        # Such a client may also know the topics that do not exist now.
        sees_all = client.port.access is None and _is_local(client.address)
        return lambda name: name in listed or (sees_all and not may_be_secret(name))

    async def _list(self, client: KafkaClient) -> list[str]:
        """Return the topics that the client may know: the audit log, and mailboxes.

        The list has more than the public mailboxes, because kafka-go writes only to listed topics.
        """
        prefix = client.names.prefix.encode()
        page = ListPage(b"", prefix, KAFKA_TOPICS_LISTED_MAX, full=False, owner=client.id)
        addresses = await self._find(page)
        # With access control, the grants in `_names_of` filter the private mailboxes.
        # Without it, only a local client gets them, and none whose address may be a secret.
        has_grants = client.port.access is not None
        may_see_unlisted = has_grants or _is_local(client.address)
        unlisted: list[str] = []
        if may_see_unlisted:
            search = MailboxFilter(is_of_all=True, rows_left=sys.maxsize, pattern=prefix + b">")
            page = page._replace(account=client.port.account.name, search=search)
            unlisted = await self._find(page)
        public = set(addresses)
        names = dict.fromkeys([AUDIT] if self._topics.has_audit(client) else [])
        for count, address in enumerate(addresses + unlisted):
            if count % _NAMES_PER_SLICE == 0:
                await asyncio.sleep(0)  # yield to other clients
            if has_grants or address in public or not may_be_secret(address):
                names.update(dict.fromkeys(_names_of(client, address)))
        return list(names)

    async def _find(self, page: ListPage) -> list[str]:
        """Return the addresses on this page of mailboxes and all later ones. Raises ProtocolError.

        The pages have only public mailboxes, unless their `search` sets `is_of_all`.
        """
        now_s = self._broker.clock.monotonic_s
        until_s = now_s() + _LIST_WAIT_S
        addresses: list[str] = []
        while True:
            try:
                mailboxes, after = await self._read_page(page)
            except Mq9Error as failure:
                if now_s() >= until_s or not isinstance(failure, UnavailableError):
                    raise ProtocolError(f"cannot list all topics: {failure.text}") from failure
                await asyncio.sleep(_LIST_RETRY_S)
                continue
            addresses += [mailbox["mail_address"] for mailbox in mailboxes]
            if not after:
                return addresses
            page = page._replace(after=after)

    async def _read_page(self, page: ListPage) -> tuple[list[dict[str, Any]], bytes]:
        """Return the mailboxes of one page, and the position of the next. Raises an Mq9Error."""
        found: tuple[list[dict[str, Any]], bytes] = await wait(
            lambda done: self._broker.cluster.list_public(
                page, lambda failure, mailboxes, after: done(failure or (mailboxes, after))
            )
        )
        return found

    async def _describe(
        self, client: KafkaClient, name: str, silent: set[int], request: MetadataRequest
    ) -> TopicMetadata:
        """Return the leaders of a topic. A topic from `_list` is known to exist."""
        await asyncio.sleep(0)  # yield to other clients
        is_listed = request.topics is None
        if name == AUDIT:
            leaders = [self._brokers.leader(slot) for slot in range(self._topics.audit_partitions)]
            is_known = is_listed or self._topics.has_audit(client)
            return _topic_metadata(name, leaders) if is_known else _missing(name)
        leader = self._leader(client, name)
        if leader in silent:
            return _topic_metadata(name, [NO_BROKER])
        try:
            if not is_listed:
                await self._new_topics.find_or_create(client, name, may_create=request.may_create)
        except UnavailableError:
            # The partition remains, as with Kafka. A group's members would otherwise give it up.
            silent.add(NO_BROKER if leader is None else leader)
            return _topic_metadata(name, [NO_BROKER])
        except Mq9Error:
            return _missing(name)
        leader = self._leader(client, name)  # `find` may have waited for a new one
        return _missing(name) if leader is None else _topic_metadata(name, [leader])

    def _leader(self, client: KafkaClient, name: str) -> int | None:
        """The broker of a mailbox. None if the client may neither read nor write it."""
        try:
            target = client.send_route(name) if client.may_write(name) else client.query(name)
            slot, _ = self._broker.cluster.find_partition(target.argument)
        except UnavailableError:
            return NO_BROKER
        except Mq9Error:
            return None
        return self._brokers.leader(slot)

    # --- Settings ---------------------------------------------------------------------------------

    async def describe_configs(
        self, client: KafkaClient, request: DescribeConfigsRequest
    ) -> DescribeConfigsResponse:
        """The settings of brokers, and of the topics that the client may read or write."""
        return DescribeConfigsResponse(
            [await self._configs_of(client, resource) for resource in request.resources]
        )

    async def _configs_of(self, client: KafkaClient, resource: ConfigResource) -> ResourceConfigs:
        await asyncio.sleep(0)  # yield to other clients
        kind, name, keys = resource
        if kind == BROKER_RESOURCE:
            values = broker_configs(self._broker.settings)
        elif kind != TOPIC_RESOURCE:
            text = "only topics and brokers have settings"
            return ResourceConfigs(ErrorCode.INVALID_REQUEST, text, kind, name, [])
        elif code := await self._check_exists(client, name):
            return ResourceConfigs(code, None, kind, name, [])
        else:
            values = topic_configs(self._broker.settings, name, self._brokers.min_in_sync)
        configs = [Config(key, value) for key, value in values.items() if not keys or key in keys]
        return ResourceConfigs(ErrorCode.NONE, None, kind, name, configs)

    async def _check_exists(self, client: KafkaClient, name: str) -> ErrorCode:
        """Return NONE if a topic exists for this client, and otherwise the error."""
        if name == AUDIT:
            is_known = self._topics.has_audit(client)
            return ErrorCode.NONE if is_known else ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
        try:
            await self._new_topics.find_or_create(client, name, may_create=False)
        except Mq9Error as failure:
            return error_code(failure)
        return ErrorCode.NONE

    # --- Offsets ----------------------------------------------------------------------------------

    async def list_offsets(
        self, client: KafkaClient, request: ListOffsetsRequest
    ) -> ListOffsetsResponse:
        """The first and the last offset of a topic, or the first one of a time."""
        topics = []
        for topic in request.topics:
            offsets = [
                await self._find_offset(client, topic.name, partition)
                for partition in topic.partitions
            ]
            topics.append(TopicOffsets(topic.name, offsets))
        return ListOffsetsResponse(topics)

    async def _find_offset(
        self, client: KafkaClient, name: str, wanted: ListedPartition
    ) -> PartitionOffset:
        await asyncio.sleep(0)  # yield to other clients
        try:
            topic = self._topics.open(client, name, wanted.partition)
            if wanted.time_ms == _END:
                return PartitionOffset(wanted.partition, ErrorCode.NONE, offset=topic.next_offset)
            if wanted.time_ms in (_BEGINNING, _LOCAL_BEGINNING):
                return PartitionOffset(wanted.partition, ErrorCode.NONE, offset=topic.first_offset)
            time_ms = wanted.time_ms
            if time_ms == _LATEST_TIME:
                time_ms = await _latest_time_ms(topic)
            record = (
                await _first_from(topic, await topic.offset_at(time_ms)) if time_ms >= 0 else None
            )
        except Mq9Error as failure:
            return PartitionOffset(wanted.partition, error_code(failure))
        if record is None:
            return PartitionOffset(wanted.partition, ErrorCode.NONE)
        return PartitionOffset(wanted.partition, ErrorCode.NONE, record.time_ms, record.offset)

    # --- Messages ---------------------------------------------------------------------------------

    async def fetch(self, client: KafkaClient, request: FetchRequest) -> FetchResponse:
        """The next messages of some partitions. The request waits until they have `bytes_min`."""
        clock = self._broker.clock
        until_s = clock.monotonic_s() + min(request.wait_ms, KAFKA_WAIT_MS_MAX) / 1000
        while True:
            reply, reads = await self._read_all(client, request)
            size = sum(
                len(each.records or b"") for topic in reply.topics for each in topic.partitions
            )
            has_error = any(each.error for topic in reply.topics for each in topic.partitions)
            # If the limits have cut the reply short, waiting would not make it larger.
            is_full = size > 0 and any(read.has_more for read in reads)
            has_enough = size >= request.bytes_min or is_full
            wait_s = until_s - clock.monotonic_s()
            if has_error or has_enough or wait_s <= 0:
                for read in reads:
                    if read.records:
                        read.topic.on_delivered(read.records)
                return reply
            waiting = [(read.topic, read.end) for read in reads]
            del reply, reads  # no limit counts the messages of a request that waits
            await self._wait(waiting, wait_s)
            if size:  # otherwise each new message would cause another read of all earlier ones
                await asyncio.sleep(min(_GATHER_S, until_s - clock.monotonic_s()))
            if not client.is_current():
                return FetchResponse([])  # the next request of the client ends its connection

    async def _read_all(
        self, client: KafkaClient, request: FetchRequest
    ) -> tuple[FetchResponse, list[_Read]]:
        """Read each partition of a Fetch once. Returns the reply, and the reads without errors."""
        reads: list[_Read] = []
        bytes_left = min(request.bytes_max, FETCH_BYTES_MAX)
        topics = []
        for topic in request.topics:
            partitions = []
            for wanted in topic.partitions:
                partitions.append(await self._read(client, topic.name, wanted, bytes_left, reads))
                bytes_left -= len(partitions[-1].records or b"")
            topics.append(FetchedTopic(topic.name, partitions))
        return FetchResponse(topics), reads

    async def _read(
        self,
        client: KafkaClient,
        name: str,
        wanted: FetchPartition,
        bytes_left: int,
        reads: list[_Read],
    ) -> FetchedPartition:
        """Read from one partition, and add it to `reads`."""
        await asyncio.sleep(0)  # yield to other clients
        number, offset, _ = wanted
        try:
            topic = self._topics.open(client, name, number)
            end = topic.next_offset
            if not 0 <= offset <= end:
                return FetchedPartition(number, ErrorCode.OFFSET_OUT_OF_RANGE, end, end)
            if topic.is_paused:  # The request waits for the record at its own offset.
                reads.append(_Read(topic, [], offset, has_more=False))
                return FetchedPartition(number, ErrorCode.NONE, end, end, records=b"")
            records: list[Record] = []
            content = b""
            read_offset = offset  # after the last record that was examined
            if offset < end and bytes_left > 0:
                records, read_offset = await topic.read(
                    offset, QUERY_MESSAGES_MAX, min(bytes_left, wanted.bytes_max)
                )
                has_wanted_record = bool(records) and records[0].offset == offset
                if not has_wanted_record and topic.is_removed(offset):
                    return FetchedPartition(number, ErrorCode.OFFSET_OUT_OF_RANGE, end, end)
                if records:
                    content = encode_batch(records)
                elif read_offset > offset:
                    # Without this marker, the client would ask for the deleted messages forever.
                    content = encode_gap(read_offset - 1)
        except Mq9Error as failure:
            return FetchedPartition(number, error_code(failure))
        reads.append(_Read(topic, records, end, has_more=read_offset < end))
        return FetchedPartition(number, ErrorCode.NONE, end, end, records=content)

    async def _wait(self, waiting: list[tuple[Topic, int]], wait_s: float) -> None:
        """Return when one of the partitions has a new message, or after this time."""
        is_woken = asyncio.Event()
        owner = self._new_id()
        try:
            async with asyncio.timeout(wait_s):
                for topic, offset in waiting:
                    topic.notify(owner, offset, round(wait_s * 1000), is_woken.set)
                await is_woken.wait()
        except TimeoutError:
            return
        finally:
            for topic, _ in waiting:
                topic.stop(owner)


def _names_of(client: KafkaClient, address: str) -> list[str]:
    """Return the topics under which a list shows a mailbox; none if the client may not use it."""
    names = [client.names.short(address)]
    if client.topic_names.is_full(address):  # A client forgets a topic that the list lacks.
        names.insert(0, address)
    return [
        name
        for name in names
        if name != AUDIT and (client.may_read(name) or client.may_write(name))
    ]


def _is_local(address: str) -> bool:
    """Whether an IP address is a loopback address, also as IPv4 inside IPv6."""
    try:
        return ip_address(network_of(address) if "." in address else address).is_loopback
    except ValueError:
        return False


def _topic_metadata(name: str, leaders: list[int]) -> TopicMetadata:
    partitions = []
    for number, leader in enumerate(leaders):
        replicas = [leader] if leader != NO_BROKER else []
        error = ErrorCode.NONE if replicas else ErrorCode.LEADER_NOT_AVAILABLE
        partitions.append(PartitionMetadata(error, number, leader, NO_EPOCH, replicas, replicas))
    return TopicMetadata(ErrorCode.NONE, name, is_internal=False, partitions=partitions)


def _missing(name: str) -> TopicMetadata:
    return TopicMetadata(
        ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, name, is_internal=False, partitions=[]
    )


async def _first_from(topic: Topic, offset: int) -> Record | None:
    """Return the first record from this offset on. One read can end among expired messages."""
    while offset < topic.next_offset:
        records, end = await topic.read(offset, limit=1, bytes_max=1)
        if records or end <= offset:
            return next(iter(records), None)
        offset = end
    return None


async def _latest_time_ms(topic: Topic) -> int:
    """Return the time of the last record, or -1 without one. Times never fall within a topic.

    The last offsets can have lost their records, so a binary search follows if the very last has.
    """
    time_ms, low, high = -1, topic.first_offset, topic.next_offset
    offset = high - 1
    while low < high:
        if (record := await _first_from(topic, offset)) is None:
            high = offset
        else:
            time_ms, low = record.time_ms, record.offset + 1
        offset = (low + high) // 2
    return time_ms
