"""A turn of a conversation takes a bounded multiple of its text. bench/chats.py has the figures for long chats."""

import secrets
from typing import Any

import pytest

from mq9.testing.server import MemoryServer
from tests.integrations.frameworks.conftest import open_stage
from tests.integrations.frameworks.model_server import ModelServer, Turn

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(120, func_only=True)]

# the answer is long, so each further copy of it would exceed a bound
TURNS, PROMPT_BYTES, ANSWER_BYTES = 3, 200, 12_000
TASKS_MAX = 1.15  # times the text; one packed copy of such a text takes 0.55


class Talker(ModelServer):
    def turn_of(self, request: dict[str, Any]) -> Turn:
        return Turn("model", [secrets.token_hex(ANSWER_BYTES // 20) for _ in range(10)], [])


async def test_session_has_an_answer_twice_and_its_task_once(
    framework: str, templates: Any
) -> None:
    with MemoryServer() as server, Talker() as models:
        async with open_stage(server.url, models, templates(framework)) as stage:
            session = await stage.client.mailbox_create()
            for _ in range(TURNS):
                await (
                    await stage.submit(
                        secrets.token_hex(PROMPT_BYTES // 2), session=session, context=1024
                    )
                ).result()
            text_bytes = TURNS * (PROMPT_BYTES + ANSWER_BYTES)
            assert (await stage.client.mailbox_info(session)).bytes < 2.4 * text_bytes
            for _ in range(100):  # the reclaimer packs in the background
                server.advance(1)
                if (
                    in_tasks := (await stage.client.mailbox_info(stage.address)).bytes
                ) < TASKS_MAX * text_bytes:
                    break
            assert in_tasks < TASKS_MAX * text_bytes
