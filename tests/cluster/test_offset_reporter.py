"""The acknowledged offsets of consumer groups reach the meta service, after an interruption too."""

from pathlib import Path

import anyio
import msgspec
import pytest

from broker_node.cluster.membership.offset_reporter import OffsetReporter
from broker_node.mailbox.model import GroupRow
from broker_node.storage.layout import group_key, pack_u64, slot_of
from broker_node.storage.records import with_checksum
from meta_service.api.client import MetaClient
from meta_service.api.v1 import meta_pb2
from tests.cluster.processes import Cluster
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


def group_row(mailbox: int, floor: int) -> dict[bytes, bytes]:
    key = group_key(mailbox, b"g")
    return {key: with_checksum(key, msgspec.msgpack.encode(GroupRow(1, (0, floor, 0))))}


class Service:
    """Records the requests. All its slots have epoch 5."""

    def __init__(self) -> None:
        self.requests: list[meta_pb2.CommitOffsetsRequest] = []
        self.view = {slot: meta_pb2.Slot(slot=slot, epoch=5) for slot in range(4)}
        self.reporter = OffsetReporter(self, self.view, 3600)

    async def commit_offsets(
        self, request: meta_pb2.CommitOffsetsRequest
    ) -> meta_pb2.CommitOffsetsReply:
        self.requests.append(request)
        return meta_pb2.CommitOffsetsReply(
            stale_slots=[each.slot for each in request.slots if each.epoch != 5]
        )

    def floors(self) -> list[tuple[int, int]]:
        slots = [each for request in self.requests for each in request.slots if each.epoch == 5]
        return sorted(
            (floor.mailbox, floor.floor)
            for each in slots
            for floor in each.floors
            if floor.mailbox >> 48 == each.slot
        )


async def test_report_has_the_newest_floors_of_existing_mailboxes() -> None:
    service = Service()
    removed, *kept = mailboxes = sorted(number % 4 << 48 | number for number in range(1, 701))
    for floor in (1, 2):
        for mailbox in mailboxes:
            service.reporter.on_floors_changed((group_row(mailbox, floor), {}))
        await anyio.wait_all_tasks_blocked()
    service.reporter.on_floors_changed(({}, {pack_u64(removed): b"row"}))
    assert not service.requests
    await service.reporter.finish(30)
    assert service.floors() == [(mailbox, 2) for mailbox in kept]
    assert [
        [mailbox for each in request.slots for mailbox in each.forget]
        for request in service.requests
    ] == [[], [removed]]
    assert not service.reporter.waiting


async def test_floors_arrive_after_the_epoch_has_changed() -> None:
    service = Service()
    service.view[0].epoch = 3
    service.reporter.on_floors_changed((group_row(1, 7), {}))
    await service.reporter.finish(0.01)
    assert (len(service.requests), service.floors(), service.reporter.waiting) == (1, [], 1)
    service.view[0].epoch = 5
    await service.reporter.finish(30)
    assert (service.floors(), service.reporter.waiting) == ([(1, 7)], 0)


async def test_new_group_does_not_inherit_removed_floors() -> None:
    service = Service()
    service.reporter.on_floors_changed(({group_key(1, b"g"): None}, {}))
    service.reporter.on_floors_changed((group_row(1, 2), {}))
    await service.reporter.finish(30)
    [[slot]] = [request.slots for request in service.requests]
    assert (slot.forget, service.floors()) == ([1], [(1, 2)])


async def wait_for_floor(meta: MetaClient, slot: int, floor: int) -> None:
    """Wait until the meta service has the group's floor."""

    async def arrived() -> bool:
        return any(each.floor >= floor for each in await meta.offsets(slot))

    await until(f"a floor of {floor}", arrived)


@pytest.mark.slow
async def test_acknowledged_offsets_reach_the_meta_service(tmp_path: Path) -> None:
    async with Cluster(tmp_path, metas=1) as cluster:
        with cluster.brokers[cluster.names[0]].dial() as client:
            client.connect()
            assert not client.call(b"$mq9.AI.MAILBOX.CREATE", {"name": BOX.decode()})["error"]
            msg_id = send_and_ack(client)
        async with cluster.client() as meta:
            await wait_for_floor(meta, slot_of(BOX, cluster.slots), msg_id)


async def test_failed_report_of_offsets_is_repeated(tmp_path: Path) -> None:
    """The report was lost. The displayed lag was too large until the next acknowledgement."""
    async with (
        MetaCluster(tmp_path, size=1, **STORE) as cluster,
        cluster.client(deadline_s=0.2) as client,
    ):
        slot = (await bootstrapped(cluster)).slots[0]
        reporter = OffsetReporter(client, {slot.slot: slot}, 0.05)
        cluster.kill()
        reporter.on_floors_changed((group_row(slot.slot << 48 | 1, 7), {}))
        for is_waiting in (False, True):  # the report is sent, and then it has failed

            async def reached(is_waiting: bool = is_waiting) -> bool:
                return bool(reporter.waiting) is is_waiting

            await until("the report to fail", reached)
        cluster.start()
        async with cluster.client() as meta:
            await wait_for_floor(meta, slot.slot, 7)
        reporter.close()
