"""Creates topics: for CreateTopics, and at their first use with --kafka-create-topics.

Any broker can do this, with an ordinary MAILBOX.CREATE of the client. The mailbox is public,
because clients expect a topic in the list of topics, and because a public mailbox can have a name
such as `test-topic` or `Orders` with each --naming.
"""

import asyncio
import logging
import re
from collections import Counter
from typing import TYPE_CHECKING, Final

import msgspec

from broker_node.core import wait
from broker_node.protocols.kafka.batches import Refusal
from broker_node.protocols.kafka.brokers import Brokers
from broker_node.protocols.kafka.client import KafkaClient
from broker_node.protocols.kafka.configs import MIN_IN_SYNC, UNLIMITED_RETENTION, topic_configs
from broker_node.protocols.kafka.messages import (
    CreatedTopic,
    CreateTopicsRequest,
    CreateTopicsResponse,
    ErrorCode,
    NewTopic,
)
from broker_node.protocols.kafka.topic_names import may_be_secret
from broker_node.protocols.kafka.topics import AUDIT
from mq9.errors import Mq9Error, StorageError, UnavailableError
from mq9.protocol.address import HIDDEN, check_public_address

if TYPE_CHECKING:
    from broker_node.core import Broker

log = logging.getLogger("mq9.kafka")

_DEFAULT: Final = -1  # in place of a number of partitions or replicas
_LOGGED_TOPICS_MAX: Final = 100  # Clients ask again and again, and can make up any number of names.
_QUOTED_CHARS_MAX: Final = 100  # of a client's text in an error
_is_topic_name: Final = re.compile(r"[A-Za-z0-9._-]{1,249}").fullmatch  # the rule of Kafka
_ADVICE: Final = (
    "an option creates topics at their first use, as in: "
    "mq9 server --kafka-port 9092 --kafka-create-topics"
)
_CODES: Final = {
    "FORBIDDEN": ErrorCode.TOPIC_AUTHORIZATION_FAILED,
    "INVALID_ADDRESS": ErrorCode.INVALID_TOPIC_EXCEPTION,
    "MAILBOX_EXISTS": ErrorCode.TOPIC_ALREADY_EXISTS,
}


class _Created(msgspec.Struct):
    """The reply to MAILBOX.CREATE."""

    is_new: bool


class NewTopics:
    """Creates the mailboxes of topics, with the rights of their clients."""

    def __init__(self, broker: Broker, brokers: Brokers) -> None:
        self._broker = broker
        self._brokers = brokers
        self._logged: set[str] = set()  # missing topics

    async def create_all(
        self, client: KafkaClient, request: CreateTopicsRequest
    ) -> CreateTopicsResponse:
        """Create the topics of a request. Each has its own result."""
        counts = Counter(topic.name for topic in request.topics)
        results = []
        for name, topic in {topic.name: topic for topic in request.topics}.items():
            await asyncio.sleep(0)  # yield to other clients
            try:
                if counts[name] > 1:
                    raise Refusal(ErrorCode.INVALID_REQUEST, "the request has this topic twice")
                await self._create(client, topic, only_validates=request.only_validates)
                results.append(CreatedTopic(name, ErrorCode.NONE))
            except Refusal as refusal:
                results.append(CreatedTopic(name, refusal.code, str(refusal)))
            except Mq9Error as failure:
                results.append(CreatedTopic(name, _code_of(failure), failure.text))
        return CreateTopicsResponse(results)

    async def find_or_create(self, client: KafkaClient, name: str, *, may_create: bool) -> None:
        """Raise an Mq9Error unless a topic exists for the client, perhaps after creating it.

        Both the client, with `may_create`, and the broker's setting must permit a new topic.
        """
        try:
            await client.find_to_use(name)
        except Mq9Error as failure:
            if failure.code != "MAILBOX_NOT_FOUND" or not _is_topic_name(name):
                raise
            if not self._broker.settings.kafka_create_topics:
                self._log_missing(name, _ADVICE)
                raise
            if not may_create:
                raise
            await self._create_at_first_use(client, name)

    async def _create_at_first_use(self, client: KafkaClient, name: str) -> None:
        try:
            await self._create(client, NewTopic(name))
        except UnavailableError:
            raise
        except (Refusal, Mq9Error) as failure:
            code = failure.code if isinstance(failure, Refusal) else _code_of(failure)
            if code is not ErrorCode.TOPIC_ALREADY_EXISTS:  # Another client may have been faster.
                self._log_missing(name, f"it cannot be created: {code.name}")
        await client.find_to_use(name)

    def _log_missing(self, name: str, advice: str) -> None:
        """Log the first request for a missing topic, because Metadata has no text for an error."""
        if name in self._logged or len(self._logged) >= _LOGGED_TOPICS_MAX:
            return
        self._logged.add(name)
        shown = HIDDEN if may_be_secret(name) else name
        log.warning("a Kafka client asks for the missing topic %s; %s", shown, advice)

    async def _create(
        self, client: KafkaClient, topic: NewTopic, *, only_validates: bool = False
    ) -> None:
        """Create the mailbox of a topic. Raises Refusal or an Mq9Error."""
        if not _is_topic_name(topic.name):
            text = "the name of a topic has 1 to 249 letters, digits, '.', '_' and '-'"
            raise Refusal(ErrorCode.INVALID_TOPIC_EXCEPTION, text)
        address = check_public_address(client.address_of(topic.name)).decode()
        # The grant comes first, because the next check reveals mailboxes and agents.
        if not client.may_create(topic.name):
            text = f"creating this topic needs the grant `may manage {address}`"
            raise Refusal(ErrorCode.TOPIC_AUTHORIZATION_FAILED, text)
        await self._check_unused(client, topic.name, address)
        self._check_placement(topic)
        self._check_configs(topic)
        if only_validates:
            return
        body = {"name": address, "public": True}
        if any(config.name in UNLIMITED_RETENTION for config in topic.configs):
            body["retention"] = "forever"
        if not (await client.port.result_of(b"MAILBOX.CREATE", body, _Created)).is_new:
            raise _exists()

    async def _check_unused(self, client: KafkaClient, name: str, address: str) -> None:
        """Raise Refusal if a mailbox or an agent has this name."""
        if name == AUDIT:
            raise _exists()
        try:
            await client.find_to_use(name)  # This also finds an address that an agent has reserved.
        except UnavailableError:
            raise
        except Mq9Error:
            uses = await wait(self._broker.cluster.look_up, address)
        else:
            raise _exists()
        if uses.order is not None:
            raise _exists()
        if uses.registered is not None or uses.held is not None:
            raise Refusal(ErrorCode.INVALID_TOPIC_EXCEPTION, "an agent has this name")

    def _check_placement(self, topic: NewTopic) -> None:
        """Raise Refusal unless a mailbox has the partitions and the replicas that a topic needs."""
        if topic.assignments:
            text = "replica assignments are not supported: mq9 places each topic itself"
            raise Refusal(ErrorCode.INVALID_REPLICA_ASSIGNMENT, text)
        if topic.partitions not in (_DEFAULT, 1):
            text = f"num_partitions={topic.partitions} is not supported: a topic has 1 partition"
            raise Refusal(ErrorCode.INVALID_PARTITIONS, text)
        replicas = self._brokers.replicas
        if topic.replicas != _DEFAULT and not 1 <= topic.replicas <= replicas:
            text = f"replication_factor={topic.replicas} is not supported: the most is {replicas}"
            raise Refusal(ErrorCode.INVALID_REPLICATION_FACTOR, text)

    def _check_configs(self, topic: NewTopic) -> None:
        """Raise Refusal for a setting that a new mailbox does not fulfil."""
        settings, min_in_sync = self._broker.settings, self._brokers.min_in_sync
        actual = topic_configs(settings, topic.name, min_in_sync)
        for name, value in topic.configs:
            if name not in actual:
                text = f"the setting {name[:_QUOTED_CHARS_MAX]} is not supported"
                raise Refusal(ErrorCode.INVALID_CONFIG, text)
            if name == "retention.ms" and settings.default_ttl_s:
                text = f"{name} is not supported: with --default-ttl-s, each new topic expires"
                raise Refusal(ErrorCode.INVALID_CONFIG, text)
            if name == MIN_IN_SYNC:  # More copies than a client demands do no harm.
                if value not in [str(copies) for copies in range(1, min_in_sync + 1)]:
                    raise Refusal(ErrorCode.INVALID_CONFIG, f"{name} can be at most {min_in_sync}")
            elif value != actual[name]:
                raise Refusal(ErrorCode.INVALID_CONFIG, f"{name} can only be {actual[name]}")


def _exists() -> Refusal:
    return Refusal(ErrorCode.TOPIC_ALREADY_EXISTS, "the topic exists already")


def _code_of(failure: Mq9Error) -> ErrorCode:
    if isinstance(failure, UnavailableError):
        return ErrorCode.REQUEST_TIMED_OUT  # Clients know that the topic may exist after this one.
    if isinstance(failure, StorageError):
        return ErrorCode.KAFKA_STORAGE_ERROR
    return _CODES.get(failure.code, ErrorCode.POLICY_VIOLATION)
