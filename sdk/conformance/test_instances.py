"""Several programs run one agent. docs/design/liveness.md lists the duties of a client."""

from typing import Any
from uuid import uuid4

import pytest

from sdk.conformance.broker import scripted_broker
from sdk.conformance.driver import Driver
from tests.support.nats_server import NatsServer

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]


async def test_rolling_deployment_and_rollback(client: Any) -> None:
    """A11: the agent has the card of its newest instance, and ends with the last one."""
    name = f"clerk{uuid4().hex}"

    async def cards() -> list[str]:
        found = await client.agent_discover(name, keywords=True)
        return [each["description"] for each in found.agents if each["name"] == name]

    first, second, third = [await client.agent(name, f"Version {number}") for number in (1, 2, 3)]
    await first.report(load=1)
    for instance, expected in ((first, ["Version 3"]), (third, ["Version 2"]), (second, [])):
        await instance.close()
        assert await cards() == expected


async def test_end_of_an_instance(sdk: Driver, nats_server: NatsServer) -> None:
    """A12: only with an older broker, the client looks for other instances, and then leaves them registered."""
    card: dict[str, Any] = {}
    script: dict[str, Any] = {}

    def answer(request: dict[str, Any]) -> dict[str, Any]:
        if ".MAILBOX.INFO." in request["subject"]:
            return {"error": "mailbox clerk does not exist", "code": "MAILBOX_NOT_FOUND"}
        if request["subject"].endswith(".REGISTER"):
            card.update(request["body"])
        return {
            "error": "",
            "mail_address": "clerk",
            "mailbox": "clerk",
            "agents": [card | script],
            **script,
        }

    async with scripted_broker(nats_server) as broker:
        broker.answer = answer
        client = await sdk.connect(nats_server.url)
        for script, expected in (  # noqa: B007  # for `answer`
            ({"revision": 2}, ["DISCOVER"]),
            ({"revision": 1, "instance": "another"}, ["DISCOVER"]),
            ({"revision": 1}, ["DISCOVER", "UNREGISTER"]),
            ({"instances": 2}, ["UNREGISTER"]),
        ):
            broker.requests.clear()
            await (await client.agent("clerk", "Files letters")).close()
            verbs = [
                each["subject"].rpartition(".")[2]
                for each in broker.requests
                if ".AGENT." in each["subject"]
            ]
            assert [verb for verb in verbs if verb != "REPORT"] == ["REGISTER", *expected]
        assert broker.requests[-1]["body"]["instance"] == card["instance"]
