"""The acknowledged offsets of consumer groups reach the meta service, after an interruption too."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from broker_node.cluster.membership.offset_reporter import OffsetReporter
from broker_node.mailbox.model import GroupRow
from broker_node.storage.layout import group_key, slot_of
from broker_node.storage.records import seal
from mq9.meta.client import MetaClient
from tests.cluster.processes import DEFAULT_TIMES, Cluster
from tests.meta.cluster import STORE, MetaCluster, bootstrapped, until
from tests.support.raw import RawClient

pytestmark = pytest.mark.anyio

BOX = b"offsets"
FETCH = {"group_name": "g", "deliver": "earliest", "config": {"num_msgs": 1, "max_wait_ms": 0}}


def send_and_ack(client: RawClient) -> int:
    """Send, fetch and acknowledge one message. Returns its id."""
    assert not client.call(b"$mq9.AI.MSG.SEND." + BOX, b"a")["error"]
    [message] = client.call(b"$mq9.AI.MSG.FETCH." + BOX, FETCH)["messages"]
    ack = {"group_name": "g", "mail_address": BOX.decode(), "msg_id": message["msg_id"]}
    assert not client.call(b"$mq9.AI.MSG.ACK." + BOX, ack)["error"]
    return int(message["msg_id"])


async def wait_for_floor(meta: MetaClient, slot: int, floor: int) -> None:
    """Wait until the meta service has the group's floor."""

    async def arrived() -> bool:
        return any(each.floor >= floor for each in await meta.offsets(slot))

    await until(f"a floor of {floor}", arrived)


@pytest.mark.slow
async def test_acknowledged_offsets_reach_the_meta_service(tmp_path: Path) -> None:
    async with Cluster(tmp_path, metas=1, meta_settings=DEFAULT_TIMES) as cluster:
        with cluster.brokers[cluster.names[0]].dial() as client:
            client.connect()
            assert not client.call(b"$mq9.AI.MAILBOX.CREATE", {"name": BOX.decode()})["error"]
            msg_id = send_and_ack(client)
        async with cluster.client() as meta:
            await wait_for_floor(meta, slot_of(BOX, cluster.slots), msg_id)


async def test_failed_report_of_offsets_is_repeated(tmp_path: Path) -> None:
    """The report was lost. The displayed lag was too large until the next acknowledgement."""
    async with MetaCluster(tmp_path, size=1, **STORE) as cluster, cluster.client(deadline_s=0.2) as client:
        slot = (await bootstrapped(cluster)).slots[0]
        reporter = OffsetReporter(client)
        cluster.kill()
        mailbox = slot.slot << 48 | 1
        key = group_key(mailbox, b"g")
        row = seal(key, msgspec.msgpack.encode(GroupRow(1, (0, 7, 0))))
        reporter.on_floors_changed(slot.epoch, ({key: row}, {}))
        for is_waiting in (False, True):  # the report is sent, and then it has failed

            async def reached(is_waiting: bool = is_waiting) -> bool:
                return bool(reporter.waiting) is is_waiting

            await until("the report to fail", reached)
        cluster.start()
        async with cluster.client() as meta:
            await wait_for_floor(meta, slot.slot, 7)
        reporter.close()
