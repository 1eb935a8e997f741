"""The client for programs without an event loop."""

import inspect
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

import mq9
from tests.support.server import ServerProcess


@pytest.fixture
def sync(shared_server: ServerProcess) -> Iterator[mq9.SyncClient]:
    with mq9.connect_sync(shared_server.url) as client:
        yield client


def test_sync_client_executes_every_command(sync: mq9.SyncClient) -> None:
    mailbox = sync.mailbox_create("sync.box", public=True)
    assert [info.mail_address for info in sync.mailbox_list(prefix="sync.").mailboxes] == [mailbox]
    receipt = sync.send(mailbox, b"1", priority=mq9.Priority.URGENT, tags=["a"])
    assert [message.payload for message in sync.fetch(mailbox, group_name="g")] == [b"1"]
    sync.nack(mailbox, "g", receipt)
    assert [message.deliveries for message in sync.fetch(mailbox, group_name="g")] == [2]
    sync.ack(mailbox, "g", receipt)
    assert [message.tags for message in sync.query(mailbox)] == [["a"]]
    sync.delete(mailbox, receipt)
    assert sync.mailbox_info(mailbox).messages == 0
    sync.agent_register({"name": "sync.agent", "payload": "synchronises"})
    sync.agent_report({"name": "sync.agent", "status": "ok"})
    assert [agent["name"] for agent in sync.agent_discover("synchronises", keywords=True)] == [
        "sync.agent"
    ]
    sync.agent_unregister(name="sync.agent")
    sync.mailbox_remove(mailbox)
    with pytest.raises(mq9.NotFound):
        sync.mailbox_info(mailbox)


def test_sync_client_has_every_method_of_the_client() -> None:
    commands = {
        name
        for name, value in vars(mq9.Client).items()
        if inspect.iscoroutinefunction(value) and name[0] != "_"
    }
    assert commands - {"connect"} <= set(dir(mq9.SyncClient))
    assert inspect.signature(mq9.SyncClient.send) == inspect.signature(mq9.Client.send)


def test_sync_loop_acknowledges_handled_messages(sync: mq9.SyncClient) -> None:
    mailbox = sync.mailbox_create()
    for number in range(5):
        sync.send(mailbox, str(number))
    seen = []
    for message in sync.consume(mailbox, group_name="g", max_wait_s=0.05):
        seen.append(message.text)
        if len(seen) == 4:
            break
    assert seen == ["0", "1", "2", "3"]
    rest = sync.fetch(mailbox, group_name="g", max_wait_s=20, num_msgs=10)
    assert {message.text for message in rest} <= {"3", "4"}
    sync.mailbox_remove(mailbox)


def test_sync_consumer_acks_and_nacks_manually(sync: mq9.SyncClient) -> None:
    mailbox = sync.mailbox_create()
    sync.send(mailbox, b"1")
    with sync.consume(mailbox, group_name="g", auto_ack=False) as consumer:
        for message in consumer:
            if message.deliveries == 1:
                consumer.nack(message)
                continue
            consumer.ack(message)
            break
    assert sync.mailbox_info(mailbox).groups[0].lag == 0
    sync.mailbox_remove(mailbox)


def test_sync_client_accepts_calls_from_many_threads(sync: mq9.SyncClient) -> None:
    mailbox = sync.mailbox_create()
    with ThreadPoolExecutor(8) as pool:
        receipts = list(pool.map(lambda number: sync.send(mailbox, str(number)), range(100)))
    assert sorted(receipts) == list(range(1, 101))
    sync.mailbox_remove(mailbox)


def test_sync_client_raises_the_same_errors(sync: mq9.SyncClient) -> None:
    with pytest.raises(mq9.NotFound):
        sync.send("no.such.box", b"x")


def test_sync_client_thread_ends_on_close(shared_server: ServerProcess) -> None:
    # A count would not do: threads that earlier tests left in this process can end at any time.
    before = set(threading.enumerate())
    client = mq9.connect_sync(shared_server.url)
    assert len(set(threading.enumerate()) - before) == 1
    client.close()
    client.close()
    assert client.is_closed
    assert set(threading.enumerate()) <= before
    with pytest.raises(mq9.RequestError, match="closed"):
        client.mailbox_create()
    with pytest.raises(mq9.UnavailableError):
        mq9.connect_sync("nats://127.0.0.1:1")
    assert set(threading.enumerate()) <= before
