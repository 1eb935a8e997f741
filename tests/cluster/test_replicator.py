"""The commits of a broker, which contain the entries of its leaders."""

import pytest

from broker_node.base.callbacks import ignore_result
from broker_node.storage.interface import Table
from broker_node.storage.records import with_checksum
from meta_service.api.v1 import meta_pb2 as meta
from mq9.common.config.limits import COMMIT_OPS_MAX
from mq9.errors import Mq9Error, StorageError
from tests.cluster.single_replicator import SLOT, SingleReplicator

KEY = SLOT.to_bytes(2) + bytes(15)


@pytest.fixture
def broker() -> SingleReplicator:
    started = SingleReplicator()
    started.start()
    started.tick(50)
    assert SLOT in started.served
    return started


@pytest.mark.parametrize("missing", [2, 1, 0, -1])
def test_entry_is_durable_when_it_completes_in_a_full_commit(
    broker: SingleReplicator, missing: int
) -> None:
    """The commit has nearly as many completions as it may have. One of them is that of the replicator."""
    for _ in range(COMMIT_OPS_MAX // 4 - missing):
        broker.commit.then(ignore_result)
    rows: list[bytes | None] = []

    def on_committed(failure: Mq9Error | None) -> None:
        assert failure is None
        rows.append(broker.store.get(Table.MESSAGE, KEY))

    commit = broker.served[SLOT]
    commit.batch.put(Table.MESSAGE, KEY, with_checksum(KEY, b"x"))
    commit.then(on_committed)
    broker.loop.run()
    assert rows == [with_checksum(KEY, b"x")]


@pytest.mark.parametrize("is_commit_full", [True, False])
def test_atomic_block_is_one_entry(broker: SingleReplicator, is_commit_full: bool) -> None:
    """Also when the slot has the first change of a full commit, and when its own batch is full."""
    if is_commit_full:
        for _ in range(COMMIT_OPS_MAX // 4):
            broker.commit.then(ignore_result)
    commit = broker.served[SLOT]
    entry = broker.replicator.leaders[SLOT].log.last
    with commit.atomic():
        for number in range(COMMIT_OPS_MAX):
            key = KEY + number.to_bytes(2)
            commit.batch.put(Table.MESSAGE, key, with_checksum(key, b"x"))
            commit.then(ignore_result)
    broker.loop.run()
    assert broker.replicator.leaders[SLOT].log.last == entry + 1
    assert (
        len(broker.store.keys(Table.MESSAGE, KEY, KEY + b"\xff" * 2, COMMIT_OPS_MAX + 1))
        == COMMIT_OPS_MAX
    )


def test_changes_of_a_lost_slot_fail_at_once(broker: SingleReplicator) -> None:
    """Also changes that a completion stages, and changes that were staged before the slot was lost."""
    commit = broker.served[SLOT]
    codes: list[str] = []

    def stage_again(failure: Mq9Error | None) -> None:
        codes.append("" if failure is None else failure.code)
        if len(codes) < 3:
            commit.then(stage_again)

    commit.then(stage_again)
    broker.change_slot(meta.Slot(slot=SLOT, epoch=6, ver=6, primary="b", replicas="abc", isr="ab"))
    broker.tick()
    assert codes == ["UNAVAILABLE"] * 3
    commit.then(stage_again)
    assert codes == ["UNAVAILABLE"] * 4


def test_corrupt_slot_is_handed_over_to_an_intact_replica(broker: SingleReplicator) -> None:
    leader = broker.replicator.leaders[SLOT]
    leader.report_corruption(StorageError("DATA_DAMAGED", "a row"))
    broker.tick()
    assert SLOT in broker.served, "no other broker has an intact copy"
    broker.change_slot(meta.Slot(slot=SLOT, epoch=5, ver=6, primary="a", replicas="abc", isr="ab"))
    leader.replicas["b"].match_offset = leader.epoch_start_offset
    broker.tick()
    assert SLOT not in broker.served
    assert broker.session.reregistrations == 1
    assert broker.replicator.followers[SLOT].log.needs_snapshot, (
        "the next leader must send a snapshot"
    )


def test_view_that_arrives_before_the_registration_is_used_later(broker: SingleReplicator) -> None:
    """The meta service has registered the broker again and made it the leader; the reply to the request is still missing."""
    broker.start()
    broker.tick()
    broker.session.brokers["a"] = meta.Broker(id="a", incarnation=2, state=meta.ALIVE)
    broker.change_slot(meta.Slot(slot=SLOT, epoch=6, ver=6, primary="a", replicas="abc", isr="a"))
    broker.tick()
    assert not broker.served
    broker.session.incarnation = 2
    broker.tick()
    assert list(broker.served) == [SLOT]
