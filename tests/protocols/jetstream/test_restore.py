"""Clients that return after a restore with ids and sequences of lost messages miss no new message."""

import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import lmdb
import pytest

from broker_node.restoration import mark_restored
from broker_node.storage.format import COMMIT_KEY
from broker_node.storage.interface import Batch, Table
from broker_node.storage.lmdb_tables import existing_tables, read_commit_row, write_rows
from mq9.common.config.limits import RESUMPTION_S
from mq9.testing.broker import InProcessBroker
from tests.mailbox.leaps import leap
from tests.protocols.jetstream.clients import JsClient, Message
from tests.storage.copies import copy_data

ORDERED = {"ack_policy": "none", "deliver_policy": "by_start_sequence"}


class RestorableBroker:
    """A broker that can return to its backup. `js` is a new client after each restore."""

    def __init__(self, folder: Path) -> None:
        self._data, self._backup = folder / "data", folder / "backup"
        self.broker = InProcessBroker(self._data, sync=False)
        self.js = JsClient(self.broker)

    def back_up(self) -> None:
        self.broker.close()
        copy_data(self._data, self._backup)
        self.restart()

    def restore(self) -> None:
        self.broker.advance(1)
        self.broker.close()
        shutil.rmtree(self._data)
        shutil.copytree(self._backup, self._data)
        mark_restored(self._data / "data.mdb", "", self.broker.clock.real_ms())
        self.restart()
        self.broker.advance(1)

    def change_leader(self) -> None:
        """Continue like another replica: it has the same messages, but was restored later."""
        self.broker.close()
        mark_restored(self._backup / "data.mdb", "", self.broker.clock.real_ms())
        with (
            lmdb.open(str(self._backup), max_dbs=len(Table)) as other,
            lmdb.open(str(self._data), max_dbs=len(Table)) as own,
        ):
            definitions, batch, tables = (
                existing_tables(other)[Table.MAILBOX],
                Batch(),
                existing_tables(own),
            )
            with other.begin(definitions) as reading, own.begin(write=True) as writing:
                for key, row in reading.cursor():
                    batch.put(Table.MAILBOX, key, row)
                write_rows(
                    writing,
                    tables,
                    batch,
                    read_commit_row(writing.get(COMMIT_KEY, db=tables[Table.META]))[1],
                )
        self.restart()

    def restart(self) -> None:
        self.broker.restart()
        self.js = JsClient(self.broker)

    def put(self, subject: str, *texts: str) -> list[int]:
        return [self.js.put(subject, text.encode())["seq"] for text in texts]

    def resume(self, stream: str, after: int) -> list[str]:
        """What an ordered consumer gets that is created again."""
        got = self.js.listen("watch")
        config = {**ORDERED, "deliver_subject": "watch", "opt_start_seq": after + 1}
        name = self.js.api(f"CONSUMER.CREATE.{stream}", {"stream_name": stream, "config": config})[
            "name"
        ]
        self.broker.advance(0.1)
        self.js.api(f"CONSUMER.DELETE.{stream}.{name}")
        self.js.stop_listening("watch")
        return [each.payload.decode() for each in got if each.reply]

    def pull(self, name: str, count: int, **config: Any) -> list[Message]:
        assert "error" not in self.js.api(
            f"CONSUMER.CREATE.S.{name}", {"stream_name": "S", "config": config}
        )
        got = self.js.request(
            f"$JS.API.CONSUMER.MSG.NEXT.S.{name}", {"batch": count, "no_wait": True}
        )
        self.broker.advance(0.1)
        return [each for each in got if not each.status]


@pytest.fixture
def site(tmp_path: Path) -> Iterator[RestorableBroker]:
    site = RestorableBroker(tmp_path)
    yield site
    site.broker.close()


def _lose_changes(site: RestorableBroker, name: str, **config: Any) -> int:
    """Returns the last lost sequence."""
    site.js.api(f"STREAM.CREATE.{name}", {"name": name, "subjects": ["s.>"], **config})
    site.js.api("STREAM.CREATE.KV_copy", {"name": "KV_copy", "mirror": {"name": name}})
    site.put("s.plan", "saved")
    site.back_up()
    last = site.put("s.plan", "lost", "lost")[-1]
    site.restore()
    return last


def test_mailbox_gives_out_no_id_twice(site: RestorableBroker) -> None:
    """Also if the same backup is restored again, and the broker restarts before the first message."""
    site.js.command("MAILBOX.CREATE", {"name": "box"})
    site.js.send("box", b"saved")
    site.back_up()
    last = site.js.send("box", b"lost")["msg_id"]
    for _ in range(2):
        site.restore()
        site.restart()
        assert site.js.command("MAILBOX.INFO.box")["last_msg_id"] == 1
        new = site.js.send("box", b"new")["msg_id"]
        assert last < new < 2**53
        found = site.js.command("MSG.FETCH.box", {"deliver": "from_id", "from_id": last + 1})[
            "messages"
        ]
        assert [each["msg_id"] for each in found] == [new]
        fetch = {"group_name": "g", "deliver": "earliest"}
        assert [each["msg_id"] for each in site.js.command("MSG.FETCH.box", fetch)["messages"]] == [
            1,
            new,
        ]
        for msg_id in (1, last):
            site.js.command("MSG.ACK.box", {"group_name": "g", "msg_id": msg_id})
        site.restart()
        assert [each["msg_id"] for each in site.js.command("MSG.FETCH.box", fetch)["messages"]] == [
            new
        ]
        last = new


def test_watch_of_a_bucket_starts_again(site: RestorableBroker) -> None:
    lost = _lose_changes(site, "KV_state", max_msgs_per_subject=1)
    assert site.js.api("STREAM.INFO.KV_state")["state"]["last_seq"] == 1
    first = site.js.put("s.a", b"a", {"Nats-Expected-Last-Sequence": 1})["seq"]
    site.put("s.b", "replaced", "b")
    leap(site.broker.loop, 2 * RESUMPTION_S)
    assert site.resume("KV_state", lost) == ["saved", "a", "b"]
    assert site.resume("KV_state", first) == ["b"]
    assert site.resume("KV_state", 1) == site.resume("KV_copy", lost)[-3::2] == ["a", "b"]
    assert (
        site.js.put("s.b", b"", {"Nats-Expected-Last-Subject-Sequence": first + 1})["error"][
            "err_code"
        ]
        == 10071
    )
    assert site.js.api("STREAM.PURGE.KV_state", {"keep": 1})["purged"] == 2


def test_watch_from_after_the_restore_continues_at_a_new_leader(site: RestorableBroker) -> None:
    lost = _lose_changes(site, "KV_state")
    first, _ = site.put("s.plan", "a", "b")
    site.change_leader()
    assert site.resume("KV_state", first) == ["b"]
    assert site.resume("KV_state", lost) == ["saved", "a", "b"]


@pytest.mark.parametrize("new", [["a"], ["a", "b", "c"]])
def test_ordered_consumer_continues_at_the_end_of_the_backup(
    site: RestorableBroker, new: list[str]
) -> None:
    lost = _lose_changes(site, "S")
    leap(site.broker.loop, 2 * RESUMPTION_S)  # the time begins with the first new message
    assert site.put("s.plan", *new) == [2, 3, 4][: len(new)]
    site.broker.advance(1)
    assert site.resume("S", lost) == site.resume("KV_copy", lost) == new
    leap(site.broker.loop, RESUMPTION_S)
    assert site.resume("S", 2) == new[1:]


def test_client_with_many_consumers_begins_again_only_once(site: RestorableBroker) -> None:
    position, texts = _lose_changes(site, "S"), []
    site.put("s.plan", "a", "b", "c")
    for number in range(4):
        for message in site.pull(f"ordered_{number}", 1, **ORDERED, opt_start_seq=position + 1):
            position = int(message.reply.split(".")[5])
            texts.append(message.payload)
    assert texts == [b"a", b"b", b"c"]


def test_ack_of_a_lost_message_does_not_count_for_a_new_one(site: RestorableBroker) -> None:
    site.js.api("STREAM.CREATE.S", {"name": "S", "subjects": ["s"]})
    site.back_up()
    site.put("s", "lost")
    [lost] = site.pull("C", 1, durable_name="C", ack_policy="explicit")
    site.restore()
    site.put("s", "new")
    [new] = site.pull("C", 1, durable_name="C", ack_policy="explicit")
    for message, pending in ((lost, 1), (new, 0)):
        site.js.request(message.reply, b"+ACK")
        assert site.js.api("CONSUMER.INFO.S.C")["num_ack_pending"] == pending


def test_reader_of_lost_events_of_a_task_gets_an_error(site: RestorableBroker) -> None:
    site.js.command("MAILBOX.CREATE", {"name": "box"})
    task = site.js.send("box", b"work", task="new")["task"]
    site.back_up()
    site.js.command(
        "MSG.FETCH.box", {"group_name": "g", "deliver": "earliest", "config": {"fence": True}}
    )
    assert site.js.command(f"TASK.GET.box.{task}")["generation"] == 2
    site.restore()
    codes = [
        site.js.command(f"TASK.GET.box.{task}", {"after": after}).get("code")
        for after in (1, 2, 2**53)
    ]
    assert codes == [None, "TASK_CHANGED", None]
