"""Reads the audit log of one slot, from a broker in this process or through a client."""

from typing import Any

import msgspec

import mq9
from tests.cluster.in_process_cluster import ClusterBroker


def events(broker: ClusterBroker, slot: int) -> list[dict[str, Any]]:
    """The events of a slot that this broker leads."""
    partition = broker.partition(slot)
    assert partition is not None
    assert partition.audit is not None
    log = partition.audit.logs[slot]
    records = log.read(0, 1_000_000)
    assert [record.offset for record in records] == list(range(log.next_offset))
    return [msgspec.json.decode(record.value) for record in records]


async def read_log(client: mq9.Client, partition: int) -> list[dict[str, Any]]:
    """All audit events of one partition."""
    events: list[dict[str, Any]] = []
    while found := (
        await client.command("AUDIT.READ", str(partition), fields={"offset": len(events)})
    )["events"]:
        events += found
    return events
