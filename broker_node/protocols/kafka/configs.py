"""How topics and brokers behave, in the terms of Kafka's settings.

DescribeConfigs shows these values, and CreateTopics accepts only what they fulfil.
"""

from typing import Final

from broker_node.core import STREAM_PREFIX
from broker_node.protocols.kafka.topics import AUDIT
from mq9.common.config.settings import Settings

# Neither the age of a record nor the size of its mailbox deletes an unread record.
UNLIMITED_RETENTION: Final = {"retention.ms": "-1", "retention.bytes": "-1"}
MIN_IN_SYNC: Final = "min.insync.replicas"


def topic_configs(settings: Settings, topic: str, min_in_sync: int) -> dict[str, str]:
    """Return the settings of a topic, by their names."""
    configs = {
        "cleanup.policy": "delete",
        "compression.type": "uncompressed",
        "max.message.bytes": str(settings.max_payload),
        "message.timestamp.type": "LogAppendTime",
        MIN_IN_SYNC: str(min_in_sync),
    }
    has_own_retention = topic == AUDIT or topic.encode().startswith(STREAM_PREFIX)
    return configs if has_own_retention else configs | UNLIMITED_RETENTION


def broker_configs(settings: Settings) -> dict[str, str]:
    """Return the settings of this broker, by their names."""
    return {
        "auto.create.topics.enable": str(settings.kafka_create_topics).lower(),
        "message.max.bytes": str(settings.max_payload),
        "num.partitions": "1",
    }
