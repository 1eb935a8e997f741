"""Each call with a `timeout_s` ends while the broker is silent, although its client would wait."""

import asyncio
import inspect
from typing import Any

import pytest

import mq9
from tests.client.proxy import Proxy
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]

PATIENT_S = 600  # A call with this deadline would outlast the test.
# For each parameter without a default. The name of an agent needs a lookup first.
ARGUMENTS: dict[str, Any] = {
    "mail_address": "Payment Agent",
    "payloads": [1, 2],
    "msg_id": 1,
    "when": "0 * * * *",
    "action": "cancel",
    "card": {"name": "a"},
    "agent_card": {"name": "a"},
    "report": {"name": "a"},
}
OPTIONS: dict[str, dict[str, Any]] = {
    "signal_or_submit": {"msg_id": "order"},
    "find_task": {"msg_id": "order"},
    "agent_unregister": {"name": "a"},
    "delayed_move": {"delay_s": 1},
    "mailbox_update": {"max_deliver": 1},
}


async def outcome_of(client: mq9.Client, name: str) -> object:
    method = getattr(client, name)
    required = {
        each.name: ARGUMENTS.get(each.name, "text")
        for each in inspect.signature(method).parameters.values()
        if each.default is each.empty and each.kind not in (each.VAR_KEYWORD, each.VAR_POSITIONAL)
    }
    try:
        result = method(**required | OPTIONS.get(name, {}), timeout_s=0.1)
        return await (anext(result) if hasattr(result, "__anext__") else result)
    except mq9.Mq9Error as failure:
        return failure


async def test_each_call_keeps_its_limit(shared_server: ServerProcess) -> None:
    methods = inspect.getmembers(mq9.Client, inspect.isfunction)
    limited = {name for name, each in methods if "timeout_s" in inspect.signature(each).parameters}
    names = sorted(name for name in limited - {"command", "drain", "post"} if name[0] != "_")
    async with Proxy(shared_server.port) as proxy:
        client = await mq9.connect(proxy.url, timeout_s=PATIENT_S, silence_s=PATIENT_S)
        proxy.lose_requests = True
        calls = {name: asyncio.create_task(outcome_of(client, name)) for name in names}
        await asyncio.wait(calls.values(), timeout=20)
        outcomes = {name: call.done() and call.result() for name, call in calls.items()}
        proxy.lose_requests = False
        proxy.cut()
        await client.close()
    assert not {
        name: each for name, each in outcomes.items() if not isinstance(each, mq9.UnavailableError)
    }
