"""A conversation with an agent whose worker runs in this process, and its fixture."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from typing import Any

import pytest

import mq9
from tests.integrations.frameworks import agents
from tests.integrations.frameworks.model_server import ModelServer
from tests.integrations.frameworks.oracle.chats import items_of
from tests.support.keys import make_keys
from tests.support.server import ServerProcess


class Order(agents.Order):
    if_busy = "wait"

    @property
    def options(self) -> dict[str, Any]:
        return super().options | {"if_busy": self.if_busy}


class Chat:
    """The caller of a conversation, with the mailboxes of its agent, a helper and the session."""

    def __init__(
        self, client: mq9.Client, models: ModelServer, stack: AsyncExitStack, addresses: list[str]
    ) -> None:
        self.client, self.models, self._stack = client, models, stack
        self.address, self.helper, self.session = addresses
        self.options: dict[str, Any] = {"context": 1024}

    async def serve(
        self,
        make: Any = agents.openai_agents,
        *,
        address: str = "",
        concurrency: int = 1,
        **fields: Any,
    ) -> None:
        order = Order("", self.address, self.models.url, self.helper)
        vars(order).update(fields)
        await self._stack.enter_async_context(
            self.client.work(address or self.address, make(order), concurrency=concurrency)
        )

    async def say(self, text: str) -> mq9.Task:
        return await self.client.submit(self.address, text, session=self.session, **self.options)

    async def seen(self, text: str, role: str = "user") -> list[str]:
        """The texts of a role that the model gets in a further turn."""
        await (await self.say(text)).result()
        return [each.text for each in items_of(self.models.requests[-1]) if each.role == role]


@pytest.fixture
async def chat(
    shared_server: ServerProcess, models: ModelServer, tmp_path: Any
) -> AsyncIterator[Chat]:
    async with (
        mq9.connect(shared_server.url, **make_keys(tmp_path).options("planner")) as client,
        AsyncExitStack() as stack,
    ):
        addresses = [
            await client.mailbox_create(ttl_s=600, max_deliver=3, retry_delay_s=[0])
            for _ in range(3)
        ]
        yield Chat(client, models, stack, addresses)
