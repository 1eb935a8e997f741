"""Programs with the Python client meet the content policy of a real server."""

import pytest

import mq9
from mq9.client.data.keys import new_key
from tests.policy.samples import CARD
from tests.support.server import ServerProcess

pytestmark = pytest.mark.anyio
DOCUMENT = "anyone may send, receive, manage >\ncheck > card=reject\ncheck hr unsealed=reject\n"


async def test_workers_under_a_policy(server: ServerProcess) -> None:
    runs = []

    async def pay(text: str, task: mq9.RunningTask) -> str:
        runs.append(text)
        await task.progress("begun")
        return f"paid with {CARD}"

    async with mq9.connect(server.url, key=new_key("clerk").private_line()) as client:
        for address in ("shop", "hr"):
            await client.mailbox_create(address)
        async with client.work("shop", pay), client.work("hr", pay):
            with pytest.raises(mq9.TaskFailed, match=r"card \(1\) in the result"):
                await (await client.submit("shop", "plain")).result()
            with pytest.raises(mq9.Forbidden, match="unsealed"):
                await client.submit("hr", "plain")
            assert CARD in await (await client.submit("hr", "sealed", seal_for="clerk")).result()
    assert runs == ["plain", "sealed"]
