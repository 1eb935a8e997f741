"""`simulate` runs a function without a broker. tests/mixed/test_simulated_programs.py compares it with a real one."""

import asyncio
import secrets
import subprocess
import sys
from dataclasses import dataclass
from datetime import timedelta

import pytest

import mq9
from mq9.testing import After, InOrder, ScriptError, simulate, simulate_sync

DAY_S = 86_400


@dataclass
class Draft:
    text: str


def write(topic) -> Draft:
    draft = Draft(f"{topic} {secrets.token_hex(4)}")
    mq9.current_task().emit(draft.text)
    return draft


async def agent(topic: str, task):
    draft = await task.step("draft", write, topic)
    await task.progress("drafted")
    notes = await task.call("Fact Checker", draft.text, name="check")
    if await task.ask(f"Send {draft.text}?", type=bool, name="approval"):
        task.send("mail", draft.text)
    await task.sleep("follow-up", timedelta(days=1))
    return [draft.text, notes, await task.wait_for("paid")]


def agent_without_async(topic: str, task):
    draft = task.step("draft", write, topic)
    task.progress("drafted")
    notes = task.call("Fact Checker", draft.text, name="check")
    if task.ask(f"Send {draft.text}?", type=bool, name="approval"):
        task.send("mail", draft.text)
    task.sleep("follow-up", timedelta(days=1))
    return [draft.text, notes, task.wait_for("paid")]


SCRIPT = {
    "answers": {"approval": True},
    "subtasks": {"Fact Checker": str.upper},
    "signals": {"paid": 12},
}
both_kinds = pytest.mark.parametrize("function", [agent, agent_without_async])


@both_kinds
def test_outcome_has_all_that_the_function_did(function):
    outcome = simulate_sync(function, "tea", **SCRIPT)
    text = outcome.result[0]
    assert outcome.result == [text, text.upper(), 12]
    assert outcome.steps == [("draft", {"text": text}, "")]
    assert outcome.questions == [("approval", f"Send {text}?", True)]
    assert outcome.subtasks == [("Fact Checker", text, "completed")]
    assert (outcome.sent, outcome.output, outcome.progress) == (
        [("mail", text)],
        [text],
        ["drafted"],
    )
    assert (outcome.state, outcome.elapsed_s, outcome.cleanup) == ("completed", DAY_S, [])
    assert outcome.runs >= 3


@both_kinds
@pytest.mark.parametrize(
    ("change", "text"),
    [
        ({"answers": {}}, r"has no answer: add answers=\{'approval'"),
        ({"answers": {"approval": "yes"}}, "does not have the type boolean"),
        ({"answers": {"approval": InOrder()}}, "needs value 1 of answers"),
        ({"subtasks": {}}, r"add subtasks=\{'Fact Checker'"),
        ({"signals": {}}, "waits for the signal 'paid' without a deadline"),
        ({"cancel_at": "draught"}, "has not reached cancel_at='draught'"),
    ],
)
def test_gap_in_the_script_is_named(function, change, text):
    with pytest.raises(ScriptError, match=text):
        simulate_sync(function, "tea", **SCRIPT | change)


def test_function_cannot_hide_a_gap_in_the_script():
    async def careless(_, task):
        try:
            return await task.call("reader", "url")
        except Exception:  # noqa: BLE001  # as frameworks do
            return "no notes"

    with pytest.raises(ScriptError, match="no agent takes the subtask 'url'"):
        simulate_sync(careless)


@pytest.mark.parametrize("script", [{"answer": {}}, {"answers": [True]}, {"signals": ["paid"]}])
def test_wrong_argument_is_refused(script):
    with pytest.raises(TypeError, match=next(iter(script))):
        simulate_sync(agent, "tea", **script)


@pytest.mark.anyio
async def test_each_question_of_a_loop_gets_its_answer():
    async def loop(_, task):
        return [await task.ask("Go on?") for _ in range(3)]

    assert (await simulate(loop, answers={"Go on?": InOrder(True, "no", 3)})).result == [
        True,
        "no",
        3,
    ]
    assert simulate_sync(loop, answers=lambda question: question * 2).result == ["Go on?Go on?"] * 3


@pytest.mark.parametrize(
    ("hours", "expected"), [(1, ["yes", 5]), (30, ["late", 5]), (50, ["late", None])]
)
def test_deadline_passes_before_a_late_value(hours, expected):
    async def patient(_, task):
        answer = await task.ask("Go on?", name="go", timeout_s=DAY_S, default="late")
        return [answer, await task.wait_for("paid", timeout_s=DAY_S)]

    late = timedelta(hours=hours)
    outcome = simulate_sync(
        patient, answers={"go": After(late, "yes")}, signals={"paid": After(late, 5)}
    )
    assert (outcome.result, outcome.elapsed_s) == (expected, min(hours, 48) * 3600)


def test_question_beside_a_sleep_is_asked_once():
    async def remind(task):
        await task.sleep("reminder", 3600)
        task.send("mail", "please answer")

    async def function(_, task):
        return (await asyncio.gather(task.ask("Go on?", name="go"), remind(task)))[0]

    outcome = simulate_sync(function, answers={"go": InOrder(After(7200, "yes"))})
    assert (outcome.result, len(outcome.questions), len(outcome.sent), outcome.elapsed_s) == (
        "yes",
        1,
        1,
        7200,
    )


def test_pauses_between_tries_pass_at_once():
    failures = [OSError("busy"), OSError("busy")]

    def fetch():
        if failures:
            raise failures.pop()
        return "page"

    async def function(_, task):
        return await task.step("fetch", fetch, attempts=3, retry_delay_s=[0.9, 600])

    outcome = simulate_sync(function)
    assert [step.error for step in outcome.steps] == ["OSError: busy", "OSError: busy", ""]
    assert (outcome.result, outcome.elapsed_s) == ("page", 600.9)


@pytest.mark.parametrize("name", [None, "read"])
def test_subtask_is_a_real_task(name):
    """Without a name, the parent keeps its run while the child waits."""

    async def reader(url: str, task):
        task.emit("a bad draft")
        if task.message.attempt == 1:
            raise mq9.RetryLater(60)
        await task.sleep("night", 3600)
        return f"{url} in {await task.ask('Which language?')}"

    async def parent(_, task):
        return await task.call("reader", "url", name=name)

    outcome = simulate_sync(
        parent, subtasks={"reader": reader}, answers={"Which language?": "Dutch"}
    )
    assert (outcome.result, outcome.elapsed_s, outcome.runs == 1) == (
        "url in Dutch",
        3660,
        name is None,
    )


def test_relayed_output_of_a_failed_attempt_is_withdrawn():
    has_relayed = asyncio.Event()

    async def writer(_, task):
        task.emit(f"draft {task.message.attempt}")
        if task.message.attempt == 1:
            await has_relayed.wait()
            raise OSError("busy")

    async def parent(_, task):
        async for part in (await task.submit("writer", "tea")).stream():
            if part.text:
                task.emit(part.text)
                has_relayed.set()

    assert simulate_sync(parent, subtasks={"writer": writer}, attempts=2).output == ["draft 2"]


def test_subtask_fails():
    async def parent(_, task):
        return [await task.call("reader", url, name="read") for url in "ab"]

    outcome = simulate_sync(parent, subtasks={"reader": InOrder("notes", mq9.TaskFailed("gone"))})
    assert (outcome.state, outcome.reason) == ("failed", "subtask of reader is failed: gone")
    assert [subtask.state for subtask in outcome.subtasks] == ["completed", "failed"]


async def booking(_, task):
    await task.on_abort("free room", lambda: "freed")
    code = await task.step("book", secrets.token_hex, 4)
    await task.on_abort("refund", lambda code: f"refunded {code}", code)
    await task.call("bank", code, name="pay")
    await task.ask("Confirm?", name="confirm")
    await task.sleep("trip", DAY_S)
    await task.wait_for("review", timeout_s=DAY_S)
    raise ValueError("a bug")


@pytest.mark.parametrize("point", ["book", "pay", "bank", "confirm", "trip", "review"])
def test_canceled_task_cleans_up(point):
    outcome = simulate_sync(
        booking, subtasks={"bank": "paid"}, answers={"confirm": True}, cancel_at=point
    )
    refund = ("refund", f"refunded {outcome.steps[0].result}", "")
    assert (outcome.state, outcome.cleanup) == ("canceled", [refund, ("free room", "freed", "")])


def test_exception_fails_the_task_and_is_the_cause():
    outcome = simulate_sync(booking, subtasks={"bank": "paid"}, answers={"confirm": True})
    assert [step.name for step in outcome.cleanup] == ["refund", "free room"]
    with pytest.raises(mq9.TaskFailed, match="ValueError: a bug") as raised:
        _ = outcome.result
    assert isinstance(raised.value.__cause__, ValueError)


def test_large_values_and_files_pass():
    text = "x" * 2_000_000

    def function(order: dict, task):
        content = task.step("read", order["scan"].read)
        task.save(text)
        return {"copy": mq9.File(content), "answer": task.ask("Go on?", name="go")}

    outcome = simulate_sync(function, {"scan": mq9.File(text.encode())}, answers={"go": 1})
    assert outcome.steps[0].result == outcome.result["copy"].read() == text.encode()


@pytest.mark.slow
def test_endless_loop_ends_the_test():
    async def monitor(_, task):
        raise mq9.RetryLater(60)

    with pytest.raises(ScriptError, match="has started 1000 times"):
        simulate_sync(monitor)


def test_simulation_needs_no_package_of_the_server():
    program = """
import sys
sys.modules.update(dict.fromkeys(["broker_node", "meta_service", "lmdb", "grpc", "aiohttp", "numpy", "pytest"]))
from mq9.testing import simulate_sync
print(simulate_sync(lambda text, task: task.step("shout", text.upper), "tea").result)
"""
    assert (
        subprocess.run(
            [sys.executable, "-c", program], capture_output=True, text=True, check=True
        ).stdout
        == "TEA\n"
    )
