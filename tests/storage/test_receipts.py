"""The receipts of pushed messages when the data of a single broker becomes that of a cluster."""

from pathlib import Path

from broker_node.storage.layout import SEQUENCE_BITS
from broker_node.storage.lmdb_store import LmdbStore
from broker_node.storage.receipts import PushReceipts, Receipt, split_receipts


def test_each_slot_gets_its_receipts(tmp_path: Path) -> None:
    receipts = [
        Receipt(slot << SEQUENCE_BITS | 7, 1, 2, low, low + 5)
        for slot in (3, 200)
        for low in (10, 20)
    ]
    single, member = LmdbStore(tmp_path / "single"), LmdbStore(tmp_path / "member")
    written = PushReceipts(single, None)
    for mailbox, group, tier, low, high in receipts:
        written.write(written.prepare(mailbox, group, [(tier, low, high)]))
    written.close()
    split_receipts(single.directory, member.directory)
    assert PushReceipts(member, 3).read() == receipts[:2]
    assert PushReceipts(member, 200).read() == receipts[2:]
    assert PushReceipts(member, 4).read() == []
    for store in (single, member):
        store.close()
