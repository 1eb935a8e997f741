"""Which calls share an idempotency key or a subtask, and what a retry changes."""

import hashlib
from typing import Any

import pytest

import mq9
from mq9.testing.server import MemoryServer
from sdk.conformance.driver import DriverError
from sdk.conformance.stepping import begin_step, client, clocked, model, new_box, until

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]
__all__ = ["client", "clocked"]  # fixtures

# the `key` of a row, for a step without input
FIRST_CALL = f"{hashlib.sha256().hexdigest()[:16]}.1"


async def key_of(actor: Any, name: str, **options: Any) -> str:
    call, attempt = await begin_step(actor, name, **options)
    await attempt.finish(model())
    await call
    return str(attempt.key)


async def fail_and_retry(task: Any, run: Any, **options: Any) -> None:
    await run.fail("an outage", state="failed")
    await until(task, state="failed")
    await task.retry(**options)


async def test_key_belongs_to_its_task(client: Any) -> None:
    """S30: equal tasks have different keys. The formula never changes, because open tasks outlive a release."""
    box, keys = await new_box(client), set()
    worker = await client.work(box)
    for _ in range(2):
        await client.submit(box, "go")
        run = await worker.event("run")
        keys.add(key := await key_of(run, "charge"))
        assert (
            key
            == hashlib.sha256(f"{run.task}\n0\n0\ncharge\n{FIRST_CALL}".encode()).hexdigest()[:32]
        )
        await run.finish(None)
    assert len(keys) == 2


async def test_retry_renews_only_what_it_discards(client: Any) -> None:
    """S30: keys, subtasks and messages after `from_step` are new. A subtask from before it stays, also without a result."""
    box, other, out = [await new_box(client) for _ in range(3)]
    task, worker = await client.submit(box, "go"), await client.work(box)
    keys, before, after = [], [], []
    for from_step in ("charge", "", "charge", ""):
        run = await worker.event("run")
        before.append((await run.submit(other, "draft", name="before")).id)
        call, attempt = await begin_step(run, "charge")
        await attempt.send(out, "receipt")
        await attempt.finish(None)
        await call
        keys.append(attempt.key)
        after += [
            (await run.submit(other, "draft", **options)).id for options in ({"name": "after"}, {})
        ]
        await fail_and_retry(task, run, from_step=from_step)
    await (await worker.event("run")).finish(None)
    assert (len(set(keys)), len(set(after)), len(await client.query(out))) == (4, 8, 4)
    assert before[0] == before[1] != before[2] == before[3]


async def test_task_without_steps_gets_new_subtasks_from_the_start(client: Any) -> None:
    """S30: it has no row that the retry could drop."""
    box, other = await new_box(client), await new_box(client)
    task, worker = await client.submit(box, "go"), await client.work(box)
    children = []
    for options in ({}, {"from_step": ""}, {}):
        run = await worker.event("run")
        children.append((await run.submit(other, "draft")).id)
        await fail_and_retry(task, run, **options)
    await (await worker.event("run")).finish(None)
    assert children[0] == children[1] != children[2]


async def nested_keys(run: Any, **failure: Any) -> list[str]:
    """Those of a step that fails after it has called other steps."""
    call, outer = await begin_step(run, "pay")
    keys = [
        outer.key,
        await key_of(outer, "charge"),
        await key_of(outer, "charge"),
        await key_of(outer, "fee", input=1),
    ]
    inner_call, first = await begin_step(outer, "tip", attempts=2, retry_delay_s=[0])
    keys += [first.key, await key_of(first, "charge")]
    await first.fail("busy")
    second = await outer.event("try")
    assert [second.key, await key_of(second, "charge")] == keys[-2:]
    await second.finish(None)
    await inner_call
    await outer.fail("no connection", **failure)
    with pytest.raises(DriverError, match="no connection"):
        await call
    return keys


@pytest.mark.parametrize("failure", [{}, {"state": "failed"}], ids=["error", "last try"])
async def test_nested_steps_have_their_own_keys(client: Any, failure: dict[str, str]) -> None:
    """S30: they are the same in each try, and after a plain retry."""
    box = await new_box(client)
    task, worker = await client.submit(box, "go"), await client.work(box)
    keys = await nested_keys(run := await worker.event("run"), **failure)
    assert len(set(keys)) == len(keys)
    await fail_and_retry(task, run)
    run = await worker.event("run")
    assert await nested_keys(run) == keys
    await fail_and_retry(task, run, from_step="")
    run = await worker.event("run")
    assert set(await nested_keys(run)).isdisjoint(keys)
    await run.finish(None)


@pytest.mark.parametrize("older", ["worker", "broker"])
async def test_step_of_an_earlier_release_keeps_its_shared_key(
    clocked: MemoryServer, client: Any, older: str
) -> None:
    """S30: with new keys, its nested steps would repeat their effects."""
    box = await new_box(client)
    task = await client.submit(box, "go")

    def remove_mark() -> None:
        (partition,) = clocked.server.broker._partitions()
        for mailbox in partition.mailboxes.by_id.values():
            if (
                stored := partition.tasks.store.find(mailbox, task.id.rpartition("/")[2].encode())
            ) is not None:
                stored.record.has_new_keys = False
                partition.tasks.store.change(mailbox, stored, None)

    async def earlier_release(_: str, task: mq9.RunningTask) -> None:
        if older == "broker":
            clocked.on_loop(remove_mark)
            raise mq9.TaskFailed
        await task.update(
            state="failed",
            steps=[{"kind": "failure", "name": "pay", "key": FIRST_CALL, "error": "busy"}],
        )

    async with mq9.connect(clocked.url) as earlier:
        await earlier.work(box, earlier_release, until_empty=True)
    await task.retry()
    worker, keys = await client.work(box), set()
    for _ in range(2):
        keys.update(await nested_keys(run := await worker.event("run")))
        await fail_and_retry(task, run)
    await (await worker.event("run")).finish(None)
    assert len(keys) == 1
