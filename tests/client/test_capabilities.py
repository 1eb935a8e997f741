"""Each call with an address accepts a Capability, or says that it does not. sdk/conformance/test_routing.py has the former."""

import copy
import inspect
import math
import pickle
from collections.abc import AsyncIterable
from typing import Any

import pytest

import mq9
from mq9.integrations.durable.agent_run import ask_agent, tool_name_for
from mq9.testing import NO_AGENT, InOrder, simulate_sync

ROUTED = {"send", "post", "submit", "submit_many", "signal_or_submit"}
ARGUMENTS = {
    "msg_id": 1,
    "function": lambda text: text,
    "messages": [],
    "when": 60,
    "url": "https://hooks.invalid/",
}
READER = mq9.Capability("read a long\n source " * 20)
WRITTEN = " ".join(READER.split())


async def use(method: Any, address: str) -> None:
    _, *parameters = inspect.signature(method).parameters.values()
    required = [
        each.name
        for each in parameters
        if each.default is each.empty and each.kind is each.POSITIONAL_OR_KEYWORD
    ]
    result = method(address, *(ARGUMENTS.get(name, "x") for name in required))
    is_loop = isinstance(result, AsyncIterable) and "function" not in required
    await (anext(aiter(result)) if is_loop else result)


@pytest.mark.anyio
@pytest.mark.slow
async def test_no_call_takes_a_description_for_an_address(client: mq9.Client) -> None:
    address = await client.mailbox_create()
    await client.send(address, "x")
    methods = {
        name: method
        for name, method in inspect.getmembers(client, inspect.ismethod)
        if not name.startswith("_")
    }
    names = [
        name
        for name in methods.keys() - ROUTED
        if "mail_address" in inspect.signature(methods[name]).parameters
    ]
    assert len(names) > 15
    for name in names:
        for text in (address, "read a source"):
            with pytest.raises(mq9.RequestError, match="not a Capability"):
                await use(methods[name], mq9.Capability(text))


def test_options_are_checked_and_survive_a_copy() -> None:
    capability = mq9.Capability("pay", tags="eu", min_confidence=0)
    for each in (copy.deepcopy(capability), pickle.loads(pickle.dumps(capability))):  # noqa: S301  # its own bytes
        assert (each, each.filters) == ("pay", {"tags": ["eu"], "min_confidence": 0})
    for wrong in (math.nan, -0.1, 80, "0.5"):
        with pytest.raises(mq9.RequestError, match="from 0 to 1"):
            mq9.Capability("pay", min_confidence=wrong)


def test_replay_keeps_the_child_and_the_refusal() -> None:
    async def parent(_: str, task: mq9.RunningTask) -> list[str]:
        answers = [await ask_agent(READER, "a"), await ask_agent(READER, "a")]
        task.send(mq9.Capability("archive notes"), "filed")
        await task.sleep("pause", 60)
        return answers

    outcome = simulate_sync(parent, "go", subtasks={WRITTEN: InOrder(NO_AGENT, "notes")})
    assert ("has no result" in outcome.result[0], outcome.result[1], outcome.runs > 1) == (
        True,
        "notes",
        True,
    )
    assert (outcome.subtasks, outcome.sent) == (
        [(WRITTEN, "a", "completed")],
        [("archive notes", "filed")],
    )


@pytest.mark.parametrize("name", [None, "quote"])
def test_tags_distinguish_children_in_another_order(name: str | None) -> None:
    regions = ["eu", "us"]

    def parent(_: str, task: mq9.SyncRunningTask) -> dict[str, str]:
        quotes = {
            each: task.call(mq9.Capability("quote a price", tags=each), "tea", name=name)
            for each in regions
        }
        regions.sort(reverse=True)
        task.sleep("pause", 60)
        return quotes

    assert simulate_sync(parent, "go", subtasks={"quote a price": InOrder("€3", "$4")}).result == {
        "eu": "€3",
        "us": "$4",
    }


def test_different_capabilities_are_different_tools() -> None:
    capabilities = [
        *map(mq9.Capability, ("翻译", "付款", "pay", READER, f"{READER} aloud")),
        mq9.Capability("pay", tags="eu"),
    ]
    names = {tool_name_for(each, "ask") for each in capabilities}
    assert (len(names), max(map(len, names))) == (len(capabilities), 64)
