"""A conversation continues when the broker has evicted the steps of its tasks."""

import json
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

import mq9
from mq9.testing.server import MemoryServer
from tests.integrations.frameworks.conftest import open_stage
from tests.integrations.frameworks.model_server import ModelServer
from tests.support.eviction import MAILBOX_BYTES, PIECE, press_until
from tests.support.keys import make_keys

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(120, func_only=True)]


# the adapters for Python share this code
@pytest.mark.parametrize("framework", ["pydantic_ai", "ai_sdk"], indirect=True)
async def test_history_outlives_the_steps(
    framework: str, models: ModelServer, templates: Any, tmp_path: Path
) -> None:
    keys = {name: str(value) for name, value in make_keys(tmp_path).options("planner").items()}
    with MemoryServer(max_mailbox_bytes=MAILBOX_BYTES) as server:
        async with open_stage(server.url, models, templates(framework), **keys) as stage:
            client, unread = stage.client, []

            async def add_unread_result() -> None:
                # The mailbox can be full before the reclaimer comes. The refusal then trims.
                with suppress(mq9.CapacityError):
                    unread.append(await client.submit(stage.address, "go"))
                    while not (await unread[-1].status()).has_ended:
                        pass

            plain = {"session": await client.mailbox_create(), "context": 1024}
            sealed = {"session": await client.mailbox_create(), "seal_for": "planner"}
            for talk in (plain, sealed):
                turn = await stage.submit("I like tea.", **talk)
                await turn.result()
            stage.kill()
            async with client.work(stage.address, lambda _: PIECE):
                await press_until(client, turn, "trimmed", add_unread_result)
            for task in unread:
                await task.delete()

            for talk in (plain, sealed):
                await (await stage.submit("What do I like?", **talk)).result()
                assert '"I like tea."' in json.dumps(models.requests[-1])
