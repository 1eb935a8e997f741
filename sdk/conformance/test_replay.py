"""A replay observes what the first run has observed, or the task pauses. docs/design/replay.md has the rules."""

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest

from mq9.testing.server import MemoryServer
from sdk.conformance.driver import Driver, DriverError
from sdk.conformance.stepping import (
    DAY_S,
    begin_step,
    client,
    clocked,
    model,
    new_box,
    next_question,
    run_step,
    until,
)

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]
__all__ = ["client", "clocked"]  # fixtures

SCENARIOS = Path(__file__).parent / "vectors" / "replay.json"


async def error_of(call: Any, text: str) -> DriverError:
    with pytest.raises(DriverError, match=text) as caught:
        await call
    return caught.value


async def fail_step(run: Any, name: str, text: str) -> DriverError:
    """A step that must run, and fails."""
    call, attempt = await begin_step(run, name)
    await attempt.fail(text)
    return await error_of(call, text)


async def waiting_order(client: Any, box: str) -> Any:
    """A task that version 1 has charged, and that waits for an answer. Its worker has ended."""
    task, worker = await client.submit(box, "order"), await client.work(box, version="v1")
    run = await worker.event("run")
    await run.on_abort("refund")
    await run_step(run, "charge", "receipt")
    await run.ask("Ship?", name="approval")
    await until(task, state="input-required")
    await worker.drain()
    return task


async def next_run(worker: Any) -> Any:
    """A run of `waiting_order`, before its step."""
    run = await worker.event("run")
    await run.on_abort("refund")
    return run


async def test_scenarios(sdk: Driver) -> None:
    """S31: all clients have the same state machine."""
    for scenario in json.loads(SCENARIOS.read_text()):
        expected = [
            [operation.get("then", []) for operation in run["script"]] for run in scenario["runs"]
        ]
        assert await sdk.call("", "replay_scenario", scenario) == expected, scenario["name"]


@pytest.mark.parametrize("cancellation", ["by the timer", "before the timer", "after progress"])
async def test_timeout_expires_again_after_a_retry(sdk: Driver, cancellation: str) -> None:
    """S32: a sibling's error voids the cancellation of a call that has ended after its timer."""

    def call(name: str) -> dict[str, Any]:
        return {"do": "call", "call": name, "with": {"kind": "step", "name": name, "input": "x"}}

    def expect(*decisions: str) -> dict[str, Any]:
        return {"do": "next", "then": list(decisions)}

    calls = [call("sibling"), call("timer"), call("block")]
    expiry, drop = expect("deliver timer=due"), {"do": "drop", "call": "block", "late_ms": 5}
    first: list[dict[str, Any]] = [
        *calls,
        expect("execute sibling", "execute timer", "execute block"),
        {"do": "end", "call": "sibling", "value": "error", "error": True},
        {"do": "end", "call": "timer", "value": "due"},
        {"do": "end", "call": "block", "value": "late"},
        expect("deliver sibling=error"),
        expiry,
        drop,
        call("fallback"),
        expect("execute fallback"),
        {"do": "end", "call": "fallback", "value": "done"},
        expect("deliver fallback=done"),
        call("last"),
        expect("execute last"),
        {"do": "fail", "causes": ["sibling"], "then": ["again sibling", "again block"]},
    ]
    pause = {**drop, "then": ["pause canceled"]}
    retries: dict[str, list[dict[str, Any]]] = {
        "by the timer": [expiry, drop, call("fallback"), expect("deliver fallback=done")],
        "before the timer": [pause],
        "after progress": [expiry, pause],
    }
    scripts = [first, calls + retries[cancellation]]
    if cancellation == "after progress":
        progress = [expiry, expect("deliver block=late"), expect("execute sibling")]
        scripts.insert(1, [*calls, *progress, {"do": "end", "call": "sibling", "value": "done"}])
    scenario = {"name": cancellation, "runs": [{"script": each} for each in scripts]}
    expected = [[operation.get("then", []) for operation in each] for each in scripts]
    assert await sdk.call("", "replay_scenario", scenario) == expected


async def test_race_keeps_its_winner(client: Any) -> None:
    """S31: in the replay, both signals are there, and the loser is the first in the list."""
    box = await new_box(client)
    task = await client.submit(box, "go")
    await task.signal("paid")
    worker = await client.work(box)
    run = await worker.event("run")
    assert await run.race("expired", "paid") == "paid"
    call, shipping = await begin_step(run, "ship")
    await task.signal("expired")
    await shipping.finish("shipped")
    await call
    await run.fail("crash")

    run = await worker.event("run")
    assert await run.race("expired", "paid") == "paid"
    assert await run.step("ship") == "shipped"


async def test_another_item_is_another_step(sdk: Driver, client: Any) -> None:
    """S31: after a crash, a loop over a set begins with an item that has no record."""
    if sdk.language in ("python", "js"):
        pytest.skip("a step of this client takes the record at its position")
    box = await new_box(client)
    task, worker = await client.submit(box, "go"), await client.work(box)
    run = await worker.event("run")
    await run_step(run, "charge", "for ann", input="ann")
    await run.fail("crash")

    run = await worker.event("run")
    receipt = await run_step(run, "charge", "for bob", input="bob")
    await run.finish([receipt, await run.step("charge", input="ann")])
    assert await task.result() == ["for bob", "for ann"]


async def test_handled_error_replays(client: Any) -> None:
    """S32: after a fallback, the first model is never called again. `retry` repeats only the step that has failed the task."""
    box, text = await new_box(client), model()
    task, worker = await client.submit(box, "go"), await client.work(box)
    run = await worker.event("run")
    first = await fail_step(run, "large model", "overloaded")
    await run_step(run, "small model", text)
    await run.fail("crash")
    for is_retried in (False, True):
        run = await worker.event("run")
        assert (await error_of(run.step("large model"), "overloaded")).kind == first.kind
        assert await run.step("small model") == text
        call, attempt = await begin_step(run, "send")
        if is_retried:
            await attempt.finish("sent")
            await run.finish(await call)
        else:
            await attempt.fail("no such address", state="failed")
            await error_of(call, "no such address")
            await run.rethrow()
            await until(task, state="failed")
            await task.retry()
    assert await task.result() == "sent"


@pytest.mark.parametrize("place", ["function", "branch"])
async def test_unrelated_retry_later_keeps_a_fallback(client: Any, place: str) -> None:
    """S32: the card is not charged after the wallet. A delay without progress gets a notice."""
    box = await new_box(client)
    task, worker = await client.submit(box, "go"), await client.work(box, strict=True)
    run = await worker.event("run")
    await fail_step(run, "card", "declined")
    await run_step(await run.branch() if place == "branch" else run, "wallet", "paid")
    for notice_count in (0, 1):
        await run.fail("no stock", delay_s=0)
        run = await worker.event("run")
        await error_of(run.step("card"), "declined")
        assert await (await run.branch() if place == "branch" else run).step("wallet") == "paid"
        warnings = [each.error for each in await task.steps() if each.kind == "warning"]
        assert ["does not repeat step" in each for each in warnings] == [True] * notice_count
    await run.finish("done")
    assert await task.result() == "done"


@pytest.mark.parametrize("failures", [1, 2])
async def test_on_abort_is_no_fallback(client: Any, failures: int) -> None:
    """S32: the step before it runs again, and a cancellation during the delay compensates."""
    box = await new_box(client)
    task, worker = await client.submit(box, "go"), await client.work(box, strict=True)
    for delay_s in [0, 3600][-failures:]:
        run = await worker.event("run")
        await fail_step(run, "book", "outage")
        await run.on_abort("undo")
        await run.fail("later", delay_s=delay_s)
    await until(task, waiting_code="sleep")
    await task.cancel()
    run = await worker.event("run")
    await error_of(run.step("book"), "outage")
    await run.on_abort("undo")
    await run.step("never runs")
    attempt = await worker.event("cleanup")
    assert attempt.name == "undo"
    await attempt.finish(None)


@pytest.mark.parametrize("is_final", [False, True])
async def test_status_names_the_error_that_a_delay_keeps(client: Any, is_final: bool) -> None:
    """S32: the broker finds the notice of each client."""
    box = await new_box(client)
    task, worker = await client.submit(box, "go"), await client.work(box)
    options = {"attempts": 1} if is_final else {}
    run = await worker.event("run")
    call, attempt = await begin_step(run, "card", **options)
    await attempt.fail("declined")
    await error_of(call, "declined")
    if not is_final:
        await run_step(run, "mail", None)
    await run.fail("later", delay_s=0)
    run = await worker.event("run")
    await error_of(run.step("card", **options), "declined")
    if not is_final:
        await run.step("mail")
    await run.fail("later", delay_s=3600)
    await until(task, waiting_code="sleep")
    assert "does not repeat step" in (await task.status()).waiting


async def test_idle_runs_report_a_final_error_before_a_success(client: Any) -> None:
    """S32: a batch defers for an item that has used its attempts."""
    box = await new_box(client)
    task, worker = await client.submit(box, "go"), await client.work(box)
    run = await worker.event("run")
    call, attempt = await begin_step(run, "ann", attempts=1)
    await attempt.fail("bounced")
    await error_of(call, "bounced")
    await run_step(run, "bob", None)
    for _ in range(5):
        await run.fail("later", delay_s=0)
        run = await worker.event("run")
        await error_of(run.step("ann", attempts=1), "bounced")
        await run.step("bob")
    assert "warning" not in [each.kind for each in await task.steps()]
    await run.fail("later", delay_s=3600)
    await until(task, waiting_code="sleep")
    assert "call it in a loop" in (await task.status()).waiting


async def test_undone_order_does_not_continue(client: Any) -> None:
    """S32: a function refunds and raises the error again. A further attempt would ship the order."""
    box = await new_box(client)
    task = await client.submit(box, "go")
    run = await (await client.work(box)).event("run")
    await fail_step(run, "ship", "no truck")
    await run_step(run, "refund", None)
    await run.rethrow()
    await error_of(task.result(), r"(?is)no truck.*attempts")


@pytest.mark.parametrize("change", ["input", "type"])
async def test_rollback_heals_a_paused_task(sdk: Driver, client: Any, change: str) -> None:
    """S33: a release that does not fit uses no attempt and starts no clean-up. The task keeps its answer."""
    box = await new_box(client, max_deliver=1)
    task = await waiting_order(client, box)
    await task.answer("yes")
    has_type = change == "type" and sdk.language != "js"  # JavaScript has no types at run time
    bad = await client.work(box, version="v2", strict=not has_type)
    assert (
        await (await next_run(bad)).step(
            "charge", **{"type": "integer"} if has_type else {"input": 1}
        )
        is None
    )
    await until(task, state="working", waiting_code="paused", failed_attempts=0)

    run = await next_run(await client.work(box, version="v1"))
    await run.finish([await run.step("charge"), await run.ask("Ship?", name="approval")])
    assert await task.result() == ["receipt", "yes"]
    assert len((await client.task_list(box)).tasks) == 1


async def test_release_adds_a_scope_inside_another(client: Any) -> None:
    """S33: the step keeps its record, and does not run again."""
    box = await new_box(client)
    task, worker = await client.submit(box, "go"), await client.work(box)
    run = await worker.event("run")
    await run_step(await run.branch("ann"), "charge", "receipt", input="order")
    await run.fail("crash")

    run = await worker.event("run")
    item = await run.branch("ann")
    added = await item.branch("card")
    await run.finish(await added.step("charge", input="order"))
    assert await task.result() == "receipt"


async def test_patch_marker(client: Any) -> None:
    """S34: a task that has passed the marker keeps the old path. A new task takes the new one, also in its replay."""
    box = await new_box(client)
    await (await waiting_order(client, box)).answer("yes")
    worker = await client.work(box, version="v2", strict=True)
    old = await next_run(worker)
    assert await old.patched("fraud check") is False
    await old.finish([await old.step("charge"), await old.ask("Ship?", name="approval")])

    await client.submit(box, "order")
    new = await next_run(worker)
    assert await new.patched("fraud check") is True
    await run_step(new, "check", "honest")
    await new.fail("crash")
    new = await next_run(worker)
    assert [await new.patched("fraud check"), await new.step("check")] == [True, "honest"]


async def test_replay_check(client: Any) -> None:
    """S35: the check names the open tasks that new code would pause. It changes nothing."""
    box = await new_box(client)
    task = await waiting_order(client, box)
    before = (await task.status()).generation, len(await task.steps())
    check = await client.replay_check(box)
    run = await next_run(check)
    assert (run.value, await run.step("charge")) == ("order", "receipt")
    await run.ask("Ship?", name="approval")
    assert await check.wait() == []

    check = await client.replay_check(box)
    run = await next_run(check)
    await run.step("charge", input=1)
    await run.step("charge")  # the first call has taken its result
    (difference,) = await check.wait()
    assert difference["task"] == task.id
    assert "charge" in difference["problem"]
    assert ((await task.status()).generation, len(await task.steps())) == before


@pytest.mark.long
async def test_question_passes_a_busy_branch(client: Any) -> None:
    """S31: after ten seconds, the run ends between two steps, and the caller gets the question."""
    box = await new_box(client)
    task, worker = await client.submit(box, "go"), await client.work(box)
    run = await worker.event("run")
    calls = [asyncio.ensure_future((await run.branch()).ask("Stop?", name="stop"))]
    call, attempt = await begin_step(run, "first")
    question = asyncio.ensure_future(next_question(await task.stream(questions=True)))
    assert not (await asyncio.wait([question], timeout=11))[0]
    await attempt.finish(1)
    await call
    calls.append(asyncio.ensure_future(run.step("second")))
    assert (await question).value == "Stop?"
    await asyncio.gather(*calls, return_exceptions=True)

    run = await worker.event("run")
    calls = [asyncio.ensure_future((await run.branch()).ask("Stop?", name="stop"))]
    await run.finish([await run.step("first"), await run_step(run, "second", 2)])
    assert await task.result() == [1, 2]
    await asyncio.gather(*calls, return_exceptions=True)


async def test_progress_resets_the_attempts(client: Any) -> None:
    """S36: each of three steps fails once, and the limit is two deliveries."""
    box = await new_box(client, max_deliver=2)
    task, worker = await client.submit(box, "go"), await client.work(box)
    run = await worker.event("run")
    for number in range(3):
        await fail_step(run, f"page {number}", "busy")
        await run.rethrow()
        run = await worker.event("run")
        assert [await run.step(f"page {each}") for each in range(number)] == list(range(number))
        await run_step(run, f"page {number}", number)
    await run.finish("done")
    assert await task.result() == "done"


async def test_clean_up_waits_for_its_step(clocked: MemoryServer, sdk: Driver, client: Any) -> None:
    """S37: the step ignores the cancellation. Its clean-up begins when it has returned, long before the lease ends."""
    box = await new_box(client)
    task, worker = (
        await client.submit(box, "go"),
        await client.work(box, concurrency=2, ack_wait_s=600),
    )
    run = await next_run(worker)
    call, attempt = await begin_step(run, "charge")
    pending = [call]
    lingers = sdk.language != "rust"  # a future that is dropped cannot continue
    if lingers:
        await attempt.linger()
    await task.cancel()
    await attempt.event("stopped")
    clocked.advance(5)
    cleaning = asyncio.ensure_future(next_run(worker))
    if lingers:
        assert not (await asyncio.wait([cleaning], timeout=0.3))[0]
        await attempt.finish("receipt")
    if sdk.language == "java":
        # The step has consumed the interrupt. It can end with TaskEnded, which the driver catches.
        pending.append(asyncio.ensure_future(run.finish(None)))
    while not (await asyncio.wait([cleaning], timeout=1))[0]:
        # the worker closes its window now, and a message that meets this returns after some seconds
        clocked.advance(5)
    await (await cleaning).step("charge")
    await (await worker.event("cleanup")).finish(None)
    for each in pending:
        each.cancel()
    await asyncio.gather(*pending, return_exceptions=True)


async def test_save_frees_the_journal(client: Any) -> None:
    """S38: the journal of a loop does not grow. Keys stay unique, and no signal is read twice."""
    box, keys, sizes = await new_box(client), set(), []
    task, worker = await client.submit(box, "go"), await client.work(box)
    run = await worker.event("run")
    for number in range(8):
        await task.signal("message", number)
        assert await run.wait_for("message", timeout_s=DAY_S) == number
        call, attempt = await begin_step(run, "reply")
        keys.add(attempt.key)
        await attempt.finish(number)
        assert await call == number
        await run.save(number)
        sizes.append(len(await task.steps()))
        if number in (3, 5):
            await run.fail("crash")
            run = await worker.event("run")
            assert run.snapshot == number
    assert len(keys) == 8
    assert max(sizes[4:]) <= max(sizes[:4])
