"""A broker with small limits for places and bytes, so that a test passes each of them many times.

python -m tests.cluster.small_limits PLACES     # with MQ9_ settings
"""

import os
import sys
from importlib import import_module
from typing import Final

from mq9.common.config import limits

PLACE_BYTES: Final = 1024  # a limit for bytes is so much for each place
PLACES: Final = """
    FORWARDS_MAX WAITERS_MAX WAITERS_PER_CONNECTION_MAX WAITERS_PER_MAILBOX_MAX SCANS_MAX SCANS_PER_CONNECTION_MAX
    UNACKED_PER_GROUP_MAX GROUPS_PER_MAILBOX_MAX TRANSFERS_WAITING_MAX WEBHOOKS_MAX SCHEDULES_PER_MAILBOX_MAX
    CONSUMERS_MAX CONSUMER_ITEMS_MAX CONSUMER_WAITING_MAX STREAM_CONSUMERS_MAX STREAM_SCHEDULES_MAX STREAM_PURGES_MAX
    STREAM_ATOMIC_BATCHES_MAX TASK_WAITERS_MAX
    FEEDS_MAX FEEDS_PER_MAILBOX_MAX MQTT_RECEIVE_MAX MQTT_IN_FLIGHT_MAX
"""
BYTES: Final = """
    STAGED_BYTES_MAX CONTEXT_WAITING_BYTES_MAX STREAM_BATCHES_BYTES_MAX STREAM_DIRECTORY_BYTES_MAX REMOTE_DELIVERY_BYTES_MAX
    MQTT_FILTER_BYTES_MAX MQTT_RETAINED_BYTES_MAX
"""

if __name__ == "__main__":
    places = int(sys.argv[1])
    values = dict.fromkeys(PLACES.split(), places) | dict.fromkeys(
        BYTES.split(), places * PLACE_BYTES
    )
    assert values.keys() <= vars(limits).keys(), "a limit has another name"
    vars(limits).update(values)  # before any module of the broker reads them
    vars(import_module("broker_node.registry.registry")).update(
        PENDING_MAX=places, PENDING_BYTES_MAX=places * PLACE_BYTES
    )
    sys.exit(
        import_module("broker_node.__main__").run(
            import_module("mq9.common.config.settings").resolve({}, os.environ)
        )
    )
