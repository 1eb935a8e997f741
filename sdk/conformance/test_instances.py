"""Several programs run one agent. docs/design/liveness.md lists the duties of a client."""

from typing import Any
from uuid import uuid4

import pytest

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
