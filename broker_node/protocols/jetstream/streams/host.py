"""What the streams of all partitions of a broker share."""

from collections.abc import Callable
from dataclasses import dataclass, field

from broker_node.core import PublishOptions, StepQueue, holds
from broker_node.protocols.jetstream.consumers.outlet import Outlet
from broker_node.protocols.jetstream.streams.directory import Directory
from mq9.common.base.shares import Shares
from mq9.common.config.limits import (
    CONSUMER_ITEMS_MAX,
    CONSUMERS_MAX,
    STREAM_BATCHES_BYTES_MAX,
    STREAM_SCHEDULES_MAX,
)
from mq9.nats.frames import Publish


@holds(for_partitions="consumer_places consumer_items batch_bytes schedule_places")
@dataclass(slots=True, weakref_slot=True, eq=False)
class StreamHost:
    """The state that all streams of a broker share.

    The broker and each partition have it in their `parts`.
    """

    directory: Directory
    outlet: Outlet  # for the messages of consumers
    publish: Callable[[Publish, PublishOptions], None]  # for republished messages and advisories
    has_subscribers: Callable[[bytes], bool]  # also on other brokers
    # Whether a subject has a subscriber, or an extension that stores it.
    is_wanted: Callable[[bytes], bool]
    steps: StepQueue  # for long work, in which the accounts alternate
    republishing: StepQueue  # these cannot wait without a limit, because they hold their messages
    # The other fields are limits of the broker, of which each account gets a share.
    consumer_places: Shares = field(default_factory=lambda: Shares(CONSUMERS_MAX))
    # What consumers keep in memory.
    consumer_items: Shares = field(default_factory=lambda: Shares(CONSUMER_ITEMS_MAX))
    # The memory of open batches, snapshots, restores, and publications that wait for a search.
    batch_bytes: Shares = field(default_factory=lambda: Shares(STREAM_BATCHES_BYTES_MAX))
    schedule_places: Shares = field(default_factory=lambda: Shares(STREAM_SCHEDULES_MAX))
