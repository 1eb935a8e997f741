"""Fair keys, and the limits of a mailbox for keys and for the rate."""

from typing import Any

import pytest

from sdk.conformance.driver import Driver

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]


async def test_keys_alternate(client: Any) -> None:
    """Q1: a message with another `fair_key` does not wait for the backlog."""
    box = (await client.mailbox_create(ttl_s=600)).address
    for key in "aaab":
        await client.send(box, key, fair_key=key)
    assert [message.msg_id for message in await client.fetch(box, group_name="g")] == [1, 4, 2, 3]


async def test_one_message_of_a_key_at_a_time(client: Any) -> None:
    """Q2: with `key_limit` 1, free workers get other keys, and the next message of a key follows the retries of the first."""
    box = (await client.mailbox_create(ttl_s=600, key_limit=1, retry_delay_s=[0])).address
    for value in ("a1", "a2", "b1"):
        await client.send(box, value, fair_key=value[0])
    worker = await client.work(box, concurrency=3)
    runs = {run.value: run for run in (await worker.event("run"), await worker.event("run"))}
    assert runs.keys() == {"a1", "b1"}
    await runs["a1"].fail("no answer")
    for value in ("a1", "a2"):
        run = await worker.event("run")
        assert run.value == value
        await run.finish(None)
    await runs["b1"].finish(None)


async def test_subtasks_inherit_a_priority(sdk: Driver, client: Any, box: str) -> None:
    """Q7: a subtask can name its own priority, also `normal`, or decline to inherit one."""
    cases: list[tuple[dict[str, Any], str]] = [({}, "critical"), ({"priority": "low"}, "low")]
    # In these two languages, the value looks the same as an option that is not set.
    if sdk.language != "csharp":
        cases.append(({"priority": "normal"}, "normal"))
    if sdk.language != "go":
        cases.append(({"inherit_priority": False}, "normal"))
    other = (await client.mailbox_create(ttl_s=600)).address
    await client.submit(box, "parent", priority="critical", inherit_priority=True)
    run = await (await client.work(box)).event("run")
    for options, _ in cases:
        await run.submit(other, "child", **options)
    children = sorted(await client.query(other), key=lambda each: each.msg_id)
    assert [each.priority for each in children] == [priority for _, priority in cases]
    await run.finish(None)


async def test_normal_subtask_in_the_mailbox_of_its_parent(
    sdk: Driver, client: Any, box: str
) -> None:
    """Q7: Java and C# treat `normal` as the default there, which is `urgent`."""
    await client.submit(box, "parent")
    worker = await client.work(box)
    parent = await worker.event("run")
    await parent.submit(box, "child", priority="normal")
    child = await worker.event("run")
    expected = "urgent" if sdk.language in ("java", "csharp") else "normal"
    assert [each.priority for each in await client.query(box)] == ["normal", expected]
    await child.finish(None)
    await parent.finish(None)


async def test_the_limits_can_change(client: Any) -> None:
    """Q3: `mailbox_update` changes only the named options, and a worker that waits gets the messages that it permits."""
    box = (await client.mailbox_create(ttl_s=600, rate_limit=0.001, overtake_limit=5)).address
    for value in ("first", "second"):
        await client.submit(box, value)
    worker = await client.work(box)
    await (await worker.event("run")).finish(None)
    assert (await client.mailbox_info(box)).groups[0].lag >= 1
    info = await client.mailbox_update(box, rate_limit=0, key_limit=2)
    assert (info.rate_limit, info.key_limit, info.overtake_limit) == (0, 2, 5)
    run = await worker.event("run")
    assert run.value == "second"
    await run.finish(None)
