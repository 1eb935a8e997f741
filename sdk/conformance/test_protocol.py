"""What each call sends, and how the client reads the replies. A scripted broker answers, so no test needs an mq9 broker."""

import asyncio
import inspect
import json
import os
import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any, get_args, get_type_hints

import pytest

import mq9
from mq9 import errors
from sdk.conformance.broker import GENERATED_ID, ScriptedBroker
from sdk.conformance.driver import Driver, DriverError, Record, to_json
from sdk.conformance.python_driver import InflightReplay
from sdk.conformance.scripted_calls import broker
from tests.client.proxy import Proxy
from tests.support.nats_server import NatsServer

__all__ = ["broker"]  # a fixture

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]

VECTORS = Path(__file__).parent / "vectors" / "requests.json"
# Calls that start something; the other files test them.
WITHOUT_VECTOR = {
    "connect",
    "receive",
    "consume",
    "work",
    "watch",
    "query_all",  # test_paging.py
    "agent_watch",
    "mailbox_watch",
    "agent_exclude",  # these three are for operators, and only in Python
    "agent_revoke",
    "agent_restore",
    "agent",
    "task",
    "task_group",
    "drain",
    "close",
    "post",
    "next_id",
    "send_run",
    "check_replay",  # test_replay.py
    "agent_route",  # test_routing.py
    # Interfaces between the layers of the Python client, which send no request.
    "on_loop",
    "reading",
}
# `stream` selects the form of a reply, which only the Python client needs to know (python_driver.py).
# With `seal_for`, the request is random: see test_sealed.py.
# `plain` changes no request: see test_sealed_subtasks.py.
# In the other clients, only `work` sends `worker`, `version` and `traceback`: see test_first_steps.py.
# The same holds for `raised`: see test_error_texts.py.
# `on_progress` is a function: see test_task_search.py.
WITHOUT_OPTION = {
    "on_progress",
    "timeout_s",
    "wait_s",
    "msg_id",
    "stream",
    "seal_for",
    "plain",
    "worker",
    "version",
    "traceback",
    "raised",
}
# Only the Python client filters by the prefix of a task id and by fair key.
PYTHON_FILTERS = {
    (call, option) for call in ("task_list", "task_count", "task_bulk") for option in ("id", "key")
}
# The other clients have these options only for `agent`.
PYTHON_DECLARATIONS = {("agent_register", "replaces"), ("agent_register", "temporary")}
# Only the command line and the tools for models show whether an agent is paused, and both use the Python client.
PYTHON_REPORTS = {("agent_discover", "pauses")}
# Only the command line reads in the workers' group, and only `work` says whether it is the agent.
PYTHON_ROLES = {("fetch", "reader"), ("fetch", "agent")}
PYTHON_ONLY = PYTHON_FILTERS | PYTHON_DECLARATIONS | PYTHON_REPORTS | PYTHON_ROLES


@pytest.fixture
async def client(sdk: Driver, nats_server: NatsServer, broker: ScriptedBroker) -> Any:
    """A client of the SDK, connected to the scripted broker."""
    return await sdk.connect(nats_server.url)


def plain(value: Any) -> Any:
    """A result of a call as JSON. Only the clients with adapters for frameworks have `usage`, and their tests check it."""
    if isinstance(value, Record):
        return {
            name: plain(item)
            for name, item in value.fields.items()
            if item is not None and name != "usage"
        }
    if isinstance(value, list):
        return [plain(item) for item in value]
    return to_json(value) if isinstance(value, bytes) else value


async def outcome(client: Any, vector: dict[str, Any]) -> dict[str, Any]:
    """The result of the call of a vector, or its error."""
    try:
        return {
            "result": plain(
                await getattr(client, vector["call"])(*vector["args"], **vector.get("options", {}))
            )
        }
    except DriverError as failure:
        return {"error": [failure.kind, failure.code, failure.retryable]}


def with_parsed_signal(request: dict[str, Any]) -> dict[str, Any]:
    """The header `mq9-signal` is JSON in ASCII, with its fields in any order."""
    if "mq9-signal" in request["headers"]:
        signal = json.loads(request["headers"]["mq9-signal"].encode("ascii"))
        request["headers"]["mq9-signal"] = {
            **signal,
            "id": GENERATED_ID.sub("(generated)", signal["id"]),
        }
    return request


async def test_requests_and_results(client: Any, broker: ScriptedBroker) -> None:
    """M1, M2, M3, M4, R4, R5, R6, G2: every call sends the same request as the Python client, and returns the same."""
    vectors = json.loads(VECTORS.read_text())
    actual = []
    for vector in vectors:
        given = {
            name: vector[name] for name in ("call", "args", "options", "reply") if name in vector
        }
        broker.requests.clear()
        broker.replies.clear()
        broker.replies.append(vector.get("reply", {"error": ""}))
        result = await outcome(client, vector)
        actual.append(
            {**given, "requests": [with_parsed_signal(each) for each in broker.requests], **result}
        )
    if os.environ.get("MQ9_REWRITE_VECTORS"):
        VECTORS.write_text("[\n" + ",\n".join(map(json.dumps, actual)) + "\n]\n")
    for expected, each in zip(vectors, actual, strict=True):
        if each["call"] == "agent_register" and each.get("result", "") is None:
            each["result"] = expected["result"]  # in some languages, this call returns nothing
        assert each == expected


def _options(method: Any) -> Iterator[str]:
    """The names of the options of a method of the Python client."""
    for parameter in inspect.signature(method).parameters.values():
        if parameter.kind == parameter.KEYWORD_ONLY:
            yield parameter.name
        elif parameter.kind == parameter.VAR_KEYWORD:  # Unpack[...] of a TypedDict
            yield from get_args(get_type_hints(method)[parameter.name])[0].__annotations__


def test_vectors_contain_every_call_and_option() -> None:
    """So an SDK that lacks a call or an option fails."""
    vectors = json.loads(VECTORS.read_text())
    tested = {
        (vector["call"], option)
        for vector in vectors
        for option in ("", *vector.get("options", {}))
    }
    methods = {
        name: method
        for name, method in inspect.getmembers(mq9.Client, inspect.isfunction)
        if name[0] != "_"
    }
    expected = {
        (name, option)
        for name in methods.keys() - WITHOUT_VECTOR
        for option in ("", *_options(methods[name]))
    }
    assert not {
        (name, option)
        for name, option in expected - tested - PYTHON_ONLY
        if option not in WITHOUT_OPTION
    }


async def test_error_codes(client: Any, broker: ScriptedBroker) -> None:
    """E1, E2, T1: each code has its class, and only UNAVAILABLE is retried."""
    address = "box~complete"  # so that the client does not try the agent key
    for code, row in errors.CODES.items():
        if row.exception is errors.RequestTimeout:  # only clients raise it
            continue
        broker.requests.clear()
        broker.replies.extend(
            [{"error": "a reason", "code": code}, {"error": "", "mail_address": "box"}]
        )
        if row.exception is errors.UnavailableError:
            await client.mailbox_info(address)
            assert len(broker.requests) == 2
            continue
        with pytest.raises(DriverError) as caught:
            await client.mailbox_info(address)
        broker.replies.clear()
        failure = caught.value
        expected = (row.exception.__name__, code, "a reason", row.retryable)
        assert (failure.kind, failure.code, failure.text, failure.retryable) == expected


@pytest.mark.long
async def test_late_retry_does_not_hide_the_reason(client: Any, broker: ScriptedBroker) -> None:
    """T3: a request in the last 0.4 seconds would get no reply. Without the rule, a third of the calls would send one."""
    now_s = asyncio.get_running_loop().time
    silent_s = now_s() + 9.6
    broker.answer = lambda _: (
        {"error": "no leader", "code": "UNAVAILABLE"} if now_s() < silent_s else None
    )
    calls = [client.mailbox_info("box~a", timeout_s=10) for _ in range(40)]
    failures: list[Any] = await asyncio.gather(*calls, return_exceptions=True)
    assert {(failure.kind, failure.text) for failure in failures} == {
        ("UnavailableError", "no leader")
    }


async def test_retries_have_the_same_id(client: Any, broker: ScriptedBroker) -> None:
    """T4: one idempotency key for all attempts of a call, and ascending ids for different calls."""
    for _ in range(3):
        broker.replies.extend(
            [{"error": "wait", "code": "UNAVAILABLE"}, {"error": "", "msg_id": 1}]
        )
        await client.send("box", "x")
    first, *_ = ids = broker.ids[::2]
    assert broker.ids[1::2] == ids
    assert sorted(set(ids)) == ids
    broker.replies.append({"error": "", "msg_id": 1})
    await client.send("box", "x", msg_id="own")
    assert broker.ids[-1] == "own" != first


async def test_incomplete_stream_is_requested_again(client: Any, broker: ScriptedBroker) -> None:
    """M3: the end of a stream says how many messages it has."""
    if client.driver.language not in ("python", "go"):
        pytest.skip("this client requests JSON replies, which are complete or do not arrive")
    message = {"headers": {"mq9-msg-id": "1"}, "payload": "x"}
    broker.replies.extend([{"stream": [message], "count": 2}, {"stream": [message, message]}])
    assert len(await client.fetch("box")) == 2


async def test_repeated_fetch(sdk: Driver, nats_server: NatsServer, broker: ScriptedBroker) -> None:
    """T6: after a lost response, the client also requests the messages that are already leased to it.

    The same reply subject tells the broker which messages nobody has got.
    """
    async with Proxy(nats_server.port) as proxy:
        client = await sdk.connect(proxy.url, reconnect_delay_s=0.02)
        broker.replies.extend([None, {"stream": []}])
        fetching = asyncio.create_task(client.fetch("box", group_name="g", hold=True))
        await broker.received.wait()
        proxy.cut()
        assert await fetching == []
        await client.close()
    assert [request["body"]["config"].get("hold", False) for request in broker.requests] == [
        True,
        False,
    ]
    first, second = broker.reply_subjects
    assert first == second
    await (await sdk.connect(nats_server.url)).fetch("box")
    assert broker.reply_subjects[-1] != first


async def test_lost_messages_of_a_long_ack(client: Any, broker: ScriptedBroker) -> None:
    """M5, M6: a thousand ids in each request. After DELIVERY_LOST, the client still sends the remaining requests."""
    broker.replies.append({"error": "lost", "code": "DELIVERY_LOST"})
    with pytest.raises(DriverError, match="DeliveryLost"):
        await client.ack("box", "g", list(range(2500)))
    assert [len(request["body"]["msg_ids"]) for request in broker.requests] == [1000, 1000, 500]


async def test_pauses_between_attempts(sdk: Driver) -> None:
    """T2: they double from 50 ms to 2 s, and are random between a tenth and the whole step."""
    steps = [0.05, 0.1, 0.2, 0.4, 0.8, 1.6, 2, 2]
    assert await sdk.call("", "backoff_s", 8, 1) == pytest.approx(steps)
    assert await sdk.call("", "backoff_s", 8, 0) == pytest.approx([step / 10 for step in steps])


def history(seed: int) -> tuple[int, int, list[list[Any]], list[Any]]:
    """A consumer and its workers: the limits, random events, and what the Python client decides after each."""
    rng = random.Random(seed)
    limit, workers = rng.randint(1, 10), rng.randint(1, 4)
    replay, now_s = InflightReplay(limit, workers), 0.0
    events: list[list[Any]] = []
    answers = []
    working: list[int] = []
    for _ in range(80):
        now_s += rng.choice([0, 0, 0, 0.125, 0.5, 2, 31])
        name = rng.choice(
            [
                "fetch",
                "next",
                "next",
                "next",
                "handled",
                "kept",
                "returned",
                "lost",
                "acknowledged",
                "stalled",
            ]
        )
        msg_ids = rng.sample(range(1, 13), rng.randint(0, 6)) if name == "fetch" else []
        if name in ("handled", "kept", "returned", "lost"):
            if not working:
                continue
            msg_ids = [working.pop(0)]
        events.append([name, now_s, msg_ids])
        answers.append(replay.apply(name, now_s, msg_ids))
        if name == "next" and answers[-1][0]:
            working.append(answers[-1][0])
    events.append(["cleared", now_s, []])
    return limit, workers, events, [*answers, replay.apply("cleared", now_s, [])]


async def test_messages_in_flight(sdk: Driver) -> None:
    """K1, K6, K7: after any sequence of events, a consumer decides the same as that of the Python client."""
    for seed in range(200):
        limit, workers, events, expected = history(seed)
        answers = await sdk.call("", "inflight", limit, workers, events)
        for event, answer in zip(events, answers, strict=True):
            if event[0] == "acknowledged":
                answer[0] = sorted(map(sorted, answer[0]))
        assert answers == json.loads(json.dumps(expected)), f"seed {seed}"
