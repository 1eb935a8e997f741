"""Conversations that an earlier release has left at an approval continue. tests/storage/suspended/record.py writes them."""

from collections.abc import Iterator
from typing import Any

import pytest

import mq9
from mq9.integrations.durable.agent_run import REFUSAL
from tests.integrations.frameworks.conftest import AgentUnderTest
from tests.integrations.frameworks.model_server import TIMEOUT_S, ModelServer
from tests.storage.stored_directories import needs_this_machine
from tests.storage.suspended.recording import Recording, names, serve

pytestmark = [
    pytest.mark.anyio,
    pytest.mark.slow,
    pytest.mark.timeout(120, func_only=True),
    needs_this_machine,
]


@pytest.fixture(scope="module", params=names("conversations"))
def recording(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Recording]:
    with serve(request.param, tmp_path_factory.mktemp("recording"), downtime_s=3600) as served:
        yield served


def messages_of(request: dict[str, Any]) -> list[dict[str, Any]]:
    return request.get("messages") or request["input"]


async def finish(stage: AgentUnderTest, notes: dict[str, Any], *, is_approved: bool) -> None:
    """The texts of models and tools are random, so equal messages are the stored ones."""
    task, models = stage.client.task(notes["task"]), stage.models
    models.calls.clear()
    assert await task.answer(is_approved)
    result = await task.result(timeout_s=TIMEOUT_S)
    assert models.calls == (["send mail", "model 2"] if is_approved else ["model 2"])
    assert ("<send mail " if is_approved else REFUSAL) in result
    stored, resumed = messages_of(notes["request"]), messages_of(models.requests[-1])
    assert "search first " in str(stored)
    assert resumed[: len(stored)] == stored

    await (await stage.submit("Thank you.", session=notes["session"], context=1024)).result(
        timeout_s=TIMEOUT_S
    )
    *history, reply, thanks = messages_of(models.requests[-1])
    assert history == resumed
    assert result in str(reply)
    assert "Thank you." in str(thanks)


async def test_conversation_continues_after_its_approval(
    recording: Recording, framework: str, models: ModelServer, templates: Any
) -> None:
    notes = recording.notes[framework]
    order = {
        "url": recording.url,
        "address": framework.replace("_", "."),
        "helper": "helper",
        "models": models.url,
        "connect": recording.credentials,
    }
    async with mq9.connect(recording.url, **recording.credentials) as client:
        stage = AgentUnderTest(client, models, templates(framework), order)
        stage.start()
        try:
            await finish(stage, notes["yes"], is_approved=True)
            await finish(stage, notes["no"], is_approved=False)
        finally:
            stage.kill()
