"""Agents with a recorded client that an earlier release has left at an approval continue.

tests/storage/suspended/record.py writes the fixtures.
"""

from pathlib import Path

import pytest

import mq9
from mq9.integrations.durable.agent_run import REFUSAL
from tests.integrations.frameworks.model_server import TIMEOUT_S, ModelServer
from tests.integrations.recorded.stored_agents import WORKERS
from tests.storage.suspended.recording import names, needs_this_machine, serve

# The first test in JavaScript builds its client.
pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(1200), needs_this_machine]


@pytest.mark.parametrize("name", names("recorded"))
@pytest.mark.parametrize("worker", WORKERS)
async def test_agent_continues_after_its_approval(
    worker: str, name: str, models: ModelServer, tmp_path: Path
) -> None:
    """The texts of models and tools are random, so equal messages are the stored ones."""
    with serve(name, tmp_path, downtime_s=3600) as (url, credentials, notes):
        async with (
            mq9.connect(url, **credentials) as client,
            WORKERS[worker](url, credentials, models),
        ):
            for answer, stored in notes[worker].items():
                task, is_approved = client.task(stored["task"]), answer == "yes"
                models.calls.clear()
                assert await task.answer(is_approved)
                result = await task.result(timeout_s=TIMEOUT_S)
                assert models.calls == (["send mail", "model 2"] if is_approved else ["model 2"])
                assert ("<send mail " if is_approved else REFUSAL) in result
                messages = stored["request"]["messages"]
                assert "search first " in str(messages)
                assert models.requests[-1]["messages"][: len(messages)] == messages
                assert not (await task.status()).warnings
