"""Both dialects on one mailbox: the published SDK (PyPI robustmq 1.0.0), the mq9 client, and a plain NATS
client."""

import asyncio
from typing import Any

import nats
import pytest

import mq9
from tests.support.server import ServerProcess

sdk = pytest.importorskip(
    "robustmq.mq9", reason="robustmq is not installed (pip install robustmq==1.0.0)"
)

TIMEOUT_S = 30  # only a failing test waits this long
V1_PRIORITIES = {"critical": "high", "urgent": "high", "normal": "normal", "low": "low"}

pytestmark = [pytest.mark.interop, pytest.mark.anyio]


async def receive(received: asyncio.Queue[Any], count: int) -> list[Any]:
    async with asyncio.timeout(TIMEOUT_S):
        return [await received.get() for _ in range(count)]


async def test_fetch_returns_messages_of_the_v1_client(shared_server: ServerProcess) -> None:
    async with sdk.Client(shared_server.url) as v1_client, mq9.connect(shared_server.url) as client:
        box = (await v1_client.create(ttl=600)).mail_id
        for word in ("low", "normal", "high"):
            await v1_client.send(box, word, priority=word)
        await v1_client.list(box)  # after this reply, all messages are stored
        fetched = await client.fetch(box, group_name="g")
    assert [(each.text, each.priority) for each in fetched] == [
        ("high", "critical"),
        ("normal", "normal"),
        ("low", "low"),
    ]


async def test_v1_client_receives_messages_of_the_current_client(
    shared_server: ServerProcess,
) -> None:
    """Two of the four priorities have the same name in the v1 dialect. Headers and keys work for clients that
    use them."""
    received: asyncio.Queue[Any] = asyncio.Queue()
    async with sdk.Client(shared_server.url) as v1_client, mq9.connect(shared_server.url) as client:
        box = await client.mailbox_create(ttl_s=600)
        for priority in mq9.Priority:
            await client.send(box, f"stored {priority}", priority=priority)
        await client.send(box, "replaced", key="k")
        await client.send(box, "kept", key="k", headers={"trace": "7"})
        await v1_client.subscribe(box, received.put)
        stored = await receive(received, 5)
        for priority in mq9.Priority:
            await client.send(box, f"live {priority}", priority=priority)
        live = await receive(received, 4)
        plain_client = await nats.connect(shared_server.url)
        raw = await (await plain_client.subscribe(f"$mq9.AI.MAILBOX.MSG.{box}.urgent")).next_msg(
            TIMEOUT_S
        )
        await plain_client.close()
    expected = [
        (f"stored {word}", V1_PRIORITIES[word]) for word in ("critical", "urgent", "normal")
    ]
    assert [(each.payload.decode(), each.priority.value) for each in stored] == [
        *expected,
        ("kept", "normal"),
        ("stored low", "low"),
    ]
    assert [(each.payload.decode(), each.priority.value) for each in live] == [
        (f"live {word}", V1_PRIORITIES[word]) for word in ("critical", "urgent", "normal", "low")
    ]
    assert (raw.subject, raw.data) == (f"$mq9.AI.MAILBOX.MSG.{box}.high", b"stored urgent")
    assert raw.headers is not None
    assert (raw.headers["mq9-priority"], raw.headers["mq9-msg-id"]) == ("urgent", stored[1].msg_id)


async def test_acks_and_deletes_apply_to_both_dialects(shared_server: ServerProcess) -> None:
    received: asyncio.Queue[Any] = asyncio.Queue()
    async with sdk.Client(shared_server.url) as v1_client, mq9.connect(shared_server.url) as client:
        box = await client.mailbox_create(ttl_s=600)
        for number in range(1, 6):
            await client.send(box, str(number))
        one, two = await client.fetch(box, group_name="workers", num_msgs=2)
        await client.ack(box, "workers", [one.msg_id])
        await client.nack(box, "workers", [two.msg_id])
        await v1_client.delete(box, "3")
        await client.delete(box, 4)
        await v1_client.subscribe(box, received.put, queue_group="workers")
        assert [each.payload for each in await receive(received, 2)] == [b"2", b"5"]
        assert [each.msg_id for each in await v1_client.list(box)] == ["1", "2", "5"]
        assert [each.msg_id for each in await client.query(box)] == [1, 2, 5]
        # Pushed messages are acknowledged for the group, so FETCH does not return them.
        assert await client.fetch(box, group_name="workers", max_wait_s=0) == []
        [group] = (await client.mailbox_info(box)).groups
        assert (group.name, group.lag, group.unacked) == ("workers", 0, 0)


async def test_leased_message_is_not_pushed_until_its_lease_ends(
    shared_server: ServerProcess,
) -> None:
    received: asyncio.Queue[Any] = asyncio.Queue()
    async with sdk.Client(shared_server.url) as v1_client:
        async with mq9.connect(shared_server.url) as client:
            box = await client.mailbox_create(ttl_s=600)
            await client.send(box, "leased")
            await client.fetch(box, group_name="workers")
            await v1_client.subscribe(box, received.put, queue_group="workers")
            await client.send(box, "free")
            assert [each.payload for each in await receive(received, 1)] == [b"free"]
        # The connection closed without an ACK, so the lease has ended.
        assert [each.payload for each in await receive(received, 1)] == [b"leased"]


async def test_members_of_both_dialects_share_one_group(shared_server: ServerProcess) -> None:
    """Two members fetch and two receive pushed messages; each job goes to one member."""
    done: asyncio.Queue[tuple[str, int]] = asyncio.Queue()

    async def on_pushed(message: Any) -> None:
        done.put_nowait(("pushed", int(message.payload)))

    async def on_fetched(message: mq9.Message) -> None:
        done.put_nowait(("fetched", int(message.payload)))

    url = shared_server.url
    async with sdk.Client(url) as boss, mq9.connect(url) as one, mq9.connect(url) as two:
        box = (await boss.create(ttl=600)).mail_id
        for worker in (one, two):
            worker.work(box, on_fetched, group_name="workers", num_msgs=5).start()
        async with sdk.Client(url) as three, sdk.Client(url) as four:
            for member in (three, four):
                await member.subscribe(box, on_pushed, queue_group="workers")
                await member.list(box)
            for job in range(500):
                await boss.send(box, str(job))
            jobs = await receive(done, 500)
        await boss.send(box, "500")  # the group has no subscribed members any more
        jobs += await receive(done, 1)
        await boss.list(box)
        assert done.empty()
    assert sorted(number for _, number in jobs) == list(range(501))
    assert jobs[-1] == ("fetched", 500)
    assert "pushed" in {how for how, _ in jobs}


async def test_public_mailboxes_are_shared_by_both_dialects(shared_server: ServerProcess) -> None:
    async with sdk.Client(shared_server.url) as v1_client, mq9.connect(shared_server.url) as client:
        created = await v1_client.create(
            ttl=600, public=True, name="interop.both", desc="from the v1 client"
        )
        existing = await client.mailbox_create("interop.both", public=True, ttl_s=60)
        assert (existing, existing.is_new, existing.ttl_s) == (created.mail_id, False, 600)
        assert (await client.mailbox_info("interop.both")).desc == "from the v1 client"
        await client.mailbox_remove("interop.both")
        with pytest.raises(sdk.client.Mq9Error) as failure:
            await v1_client.list("interop.both")
    assert failure.value.code == 404
