"""The spans of a worker with the OpenTelemetry SDK of its language, and its headers without one."""

from collections import Counter

import pytest

import mq9
from mq9.protocol.task_references import hide_task_ids
from sdk.conformance.relays import running_relay
from sdk.conformance.traces import CALLER_SPAN, new_trace, orphans
from tests.meta.cluster import until

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(120, func_only=True)]


@pytest.fixture
def broker(start_server):
    return start_server(embedding="none")


async def until_state(task, state):
    async def has_state():
        return (await task.status()).state == state

    await until(f"the state {state}", has_state)


async def test_one_span_for_each_step_and_wait(broker, sdk):
    """O6, O7, O8: a task with several runs has one trace, in which no replay repeats a span."""
    trace_id, headers = new_trace()
    job = {
        "id": "j",
        "flaky": True,
        "sleep_ms": 1500,
        "signal": True,
        "ask": True,
        "route": ["far"],
    }
    async with (
        running_relay(sdk.language, "relay", broker.url, MQ9_SPANS=1) as relay,
        mq9.connect(broker.url, timeout_s=30) as caller,
        caller.agent("far", key="the key of the test") as far,
    ):
        task = await caller.submit("relay", job, headers=headers)
        await relay.wait_for("span", name="wait sleep")
        await task.signal("go")
        await until_state(task, "input-required")
        await task.answer("yes")
        await relay.wait_for("span", name="send far")
        children = []

        def answer(_, child):
            children.append((child.id, child.message.headers))
            return ["far"]

        async with far.work(answer):
            assert await task.result() == ["relay", "far"]
        attempts = (await task.status()).attempt
    spans = relay.find("span", trace_id=trace_id)
    runs = [span for span in spans if span["name"] == "process relay"]
    others = [span for span in spans if span not in runs and span["kind"] != "CLIENT"]
    assert Counter((span["name"], span["kind"]) for span in others) == {
        ("step prepare", "INTERNAL"): 2,
        ("wait sleep", "INTERNAL"): 1,
        ("wait signal", "INTERNAL"): 1,
        ("wait answer", "INTERNAL"): 1,
        ("send far", "PRODUCER"): 1,
        ("wait subtask", "INTERNAL"): 1,
        ("step finish", "INTERNAL"): 1,
    }
    assert not orphans(spans)
    check_runs(runs, hide_task_ids(task.id), attempts)
    check_steps_and_waits(others, hide_task_ids(task.id))
    assert task.id.rpartition("/")[2] not in str(spans)
    assert {span["parent_id"] for span in others} <= {run["span_id"] for run in runs}
    ((child_id, child_headers),) = children
    (sent,) = relay.find("span", name="send far")
    assert sent["attributes"]["mq9.task.id"] == hide_task_ids(child_id)
    assert child_headers["traceparent"] == f"00-{trace_id}-{sent['span_id']}-01"
    assert child_headers["tracestate"] == headers["tracestate"]


def check_runs(runs, task_id, attempts):
    assert [run["attributes"]["mq9.task.attempt"] for run in runs] == list(range(1, attempts + 1))
    expected = {
        "messaging.system": "mq9",
        "messaging.operation.name": "process",
        "messaging.operation.type": "process",
        "messaging.destination.name": "relay",
        "messaging.consumer.group.name": "default",
        "mq9.task.id": task_id,
        "gen_ai.operation.name": "invoke_agent",
        "gen_ai.agent.name": "relay",
    }
    for run in runs:
        assert (run["kind"], run["parent_id"], run["is_error"]) == ("CONSUMER", CALLER_SPAN, False)
        assert {name: run["attributes"].get(name) for name in expected} == expected


def check_steps_and_waits(spans, task_id):
    failed, repeated = (span for span in spans if span["name"] == "step prepare")
    assert [span for span in spans if span["is_error"]] == [failed]
    assert failed["attributes"]["error.type"]
    assert [span["attributes"]["mq9.step.try"] for span in (failed, repeated)] == [1, 2]
    by_name = {span["name"]: span for span in spans if span["kind"] == "INTERNAL"}
    assert {span["attributes"]["mq9.task.id"] for span in by_name.values()} == {task_id}
    assert by_name["step finish"]["attributes"]["mq9.step.name"] == "finish"
    signal, sleep = by_name["wait signal"]["attributes"], by_name["wait sleep"]
    assert (signal["mq9.wait.kind"], signal["mq9.wait.name"]) == ("signal", "go")
    assert sleep["end_ms"] - sleep["start_ms"] >= 1400, "it has begun in an earlier run"


async def test_context_passes_a_worker_without_tracing(broker, sdk):
    """O9: a subtask has the valid context of its parent, and never that of an earlier task."""
    _, headers = new_trace()

    def context(_, child):
        return [child.message.headers.get(name, "none") for name in headers]

    async with (
        running_relay(sdk.language, "relay", broker.url) as relay,
        mq9.connect(broker.url, timeout_s=30) as caller,
        caller.agent("far", key="the key of the test") as far,
        far.work(context),
    ):
        for given, expected in (
            (headers, list(headers.values())),
            ({}, ["none", "none"]),
            ({"traceparent": f"00-{'0' * 32}-{CALLER_SPAN}-01"}, ["none", "none"]),
        ):
            task = await caller.submit("relay", {"id": "j", "route": ["far"]}, headers=given)
            assert await task.result() == ["relay", *expected]
    assert not relay.find("span")
