"""Builds the A2A request that selects a scenario of scenarios.py."""

import uuid

from a2a.helpers import new_text_part
from a2a.types import Message, Role, SendMessageConfiguration, SendMessageRequest

DEADLINE_S = 30  # only a failing test reaches it


def request(
    scenario: str, text: str = "hello", *, task_id: str = "", is_immediate: bool = False
) -> SendMessageRequest:
    message = Message(
        message_id=f"{scenario}-{uuid.uuid4()}",
        role=Role.ROLE_USER,
        parts=[new_text_part(text)],
        task_id=task_id,
    )
    return SendMessageRequest(
        message=message, configuration=SendMessageConfiguration(return_immediately=is_immediate)
    )
