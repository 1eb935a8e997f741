"""The `tags` and `fixed_tags` of the Python client's readers."""

import pytest

import mq9

pytestmark = pytest.mark.anyio


@pytest.mark.parametrize("tags", ["eu", "eu, vip"])
async def test_string_means_the_same_as_in_send(
    client: mq9.Client, box: mq9.Mailbox, tags: str
) -> None:
    """A group with the letters as its fixed tags would dismiss all messages that it wants."""
    await client.send(box, b"letters", tags=["e", "u"])
    wanted_id = await client.send(box, b"wanted", tags=tags)
    consumer = client.consume(box, tags=tags, fixed_tags=True, until_empty=True, max_wait_s=0.01)
    received = [
        *await client.fetch(box, group_name="g", tags=tags, fixed_tags=True),
        *[message async for message in consumer],
        *await client.query(box, tags=tags),
        await anext(client.watch(box, tags=tags)),
    ]
    assert [message.msg_id for message in received] == [wanted_id] * 4


@pytest.mark.slow
async def test_until_empty_with_fixed_tags_waits_for_a_rate_limit(
    client: mq9.Client, box: mq9.Mailbox
) -> None:
    await client.mailbox_update(box, rate_limit=2)
    for tag in ("eu", "eu", "eu", "us"):
        await client.send(box, b"", tags=[tag])
    consumer = client.consume(box, tags=["eu"], fixed_tags=True, until_empty=True, max_wait_s=0.05)
    assert [message.msg_id async for message in consumer] == [1, 2, 3]
