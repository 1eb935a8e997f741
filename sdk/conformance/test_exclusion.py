"""An operator takes an agent out of routing, and puts it back."""

from typing import Any
from uuid import uuid4

import pytest

from sdk.conformance.driver import Driver, DriverError
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]

SKILL = "Repairs antique clocks"


async def test_exclusion(client: Any, sdk: Driver, shared_server: ServerProcess) -> None:
    """A23: the program of an agent can exclude it, and so can another one with the agent key."""
    name, successor, tag = (f"a{uuid4().hex}" for _ in range(3))
    need = {"$capability": SKILL, "tags": [tag]}
    await client.agent(name, SKILL, card={"tags": [tag]})
    other = await sdk.connect(shared_server.url)
    for exclude in (client.agent_exclude, client.agent_revoke, other.agent_exclude):
        await exclude(name)
        with pytest.raises(DriverError, match="NO_AGENT"):
            await client.agent_route(need)
        await client.agent_restore(name)
        assert (await client.agent_route(need)).agent == name

    await client.agent(successor, "Bakes bread", card={"tags": [tag]})
    await client.agent_exclude(name, successor=successor)
    assert (await client.agent_route(need)).agent == successor
    with pytest.raises(DriverError, match="AGENT_NOT_FOUND"):
        await client.agent_exclude(f"no{name}")
