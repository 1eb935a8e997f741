"""An A2A agent that does what the id of a message says: the scenarios of the official conformance tests (TCK), and some more.

docs/contributing/conformance.md has the commands that run the TCK against this agent.

    python -m tests.integrations.a2a.scenarios [URL]
"""

import asyncio
import sys
from typing import Final

from a2a.helpers import (
    new_data_part,
    new_raw_part,
    new_task_from_user_message,
    new_text_part,
    new_url_part,
)
from a2a.server.agent_execution import AgentExecutor, RequestContext
from a2a.server.events import EventQueue
from a2a.server.tasks import TaskUpdater
from a2a.types import AgentCapabilities, AgentCard, AgentSkill, Part
from a2a.utils.errors import A2AError

import mq9
from mq9.integrations.a2a import serve

CARD: Final = AgentCard(
    name="tck",
    description="Does what the conformance tests ask for",
    version="1.0.0",
    capabilities=AgentCapabilities(streaming=True),
    default_input_modes=["text/plain"],
    default_output_modes=["text/plain"],
    skills=[AgentSkill(id="tck", name="TCK", description="Conformance tests", tags=["tck"])],
)
ARTIFACTS: Final[dict[str, list[Part]]] = {
    "tck-artifact-text": [new_text_part("Generated text content")],
    "tck-artifact-file-url": [
        new_url_part("https://example.com/output.txt", "text/plain", "output.txt")
    ],
    "tck-artifact-file": [new_raw_part(b"tck", "text/plain", "output.txt")],
    "tck-artifact-data": [new_data_part({"key": "value", "count": 42})],
    "tck-stream-artifact-text": [new_text_part("Streamed text content")],
    "tck-stream-artifact-file": [new_raw_part(b"tck", "text/plain", "output.txt")],
    "tck-stream-ordering-001": [new_text_part("Ordered output")],
    "tck-stream-001": [new_text_part("Stream hello from TCK")],
    "tck-stream-003": [new_text_part("Stream task lifecycle")],
}


class ScenarioExecutor(AgentExecutor):
    """Selects a scenario by the beginning of the message id."""

    def __init__(self) -> None:
        self.cancelled: list[str] = []

    async def execute(self, context: RequestContext, event_queue: EventQueue) -> None:
        assert context.message is not None
        assert context.task_id is not None
        assert context.context_id is not None
        updater = TaskUpdater(event_queue, context.task_id, context.context_id)
        scenario = context.message.message_id
        if scenario.startswith("tck-message-response"):
            await event_queue.enqueue_event(
                updater.new_agent_message([new_text_part("Direct message response")])
            )
            return
        if context.current_task is None:
            await event_queue.enqueue_event(new_task_from_user_message(context.message))
        if scenario.startswith("tck-input-required"):
            await updater.requires_input(updater.new_agent_message([new_text_part("Which one?")]))
        elif scenario.startswith("tck-reject-task"):
            raise A2AError("rejected")
        elif scenario.startswith("tck-stream-artifact-chunked"):
            await updater.start_work()
            await updater.add_artifact([new_text_part("chunk-1 ")], "chunked")
            await updater.add_artifact(
                [new_text_part("chunk-2")], "chunked", append=True, last_chunk=True
            )
            await updater.complete()
        elif parts := next(
            (parts for name, parts in ARTIFACTS.items() if scenario.startswith(name)), None
        ):
            await updater.start_work()
            await updater.add_artifact(parts)
            await updater.complete()
        else:
            await updater.complete(
                updater.new_agent_message(
                    [new_text_part(f"Hello from TCK: {context.get_user_input()}")]
                )
            )

    async def cancel(self, context: RequestContext, event_queue: EventQueue) -> None:
        self.cancelled.append(str(context.task_id))


async def main(url: str | None = None) -> None:
    """Run the agent."""
    async with mq9.connect(url) as client, serve(client, ScenarioExecutor(), CARD, "tck") as worker:
        await worker


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
