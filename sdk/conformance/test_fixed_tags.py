"""A group with fixed tags ignores all other messages."""

from typing import Any

import pytest

from sdk.conformance.driver import DriverError
from sdk.conformance.scripted_calls import broker

__all__ = ["broker"]  # a fixture

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]

ALERTS = {"group_name": "g", "tags": ["alerts"], "fixed_tags": True, "max_wait_s": 0.05}


async def test_other_messages_are_no_lag(client: Any, box: str) -> None:
    """K24: a consumer fixes the tags of its group, which then refuses other ones."""
    loop = await client.consume(box, **ALERTS)
    for expected_id in (2, 5):
        for tag in ("logs", "alerts", "logs"):
            await client.send(box, "x", tags=[tag])
        message = await loop.next()
        assert message.msg_id == expected_id
        assert await message.ack()
    await loop.leave()
    assert (await client.mailbox_info(box)).groups[0].lag == 0
    with pytest.raises(DriverError, match="has the fixed tags 'alerts'"):
        await client.fetch(box, **ALERTS | {"tags": ["logs"]})


async def test_until_empty_waits_for_a_rate_limit(client: Any, box: str) -> None:
    """K18, K24: the lag of the group shows that a message is held back."""
    await client.mailbox_update(box, rate_limit=2)
    for tag in ("alerts", "alerts", "logs"):
        await client.send(box, tag, tags=[tag])
    worker = await client.work(box, until_empty=True, **ALERTS)
    for _ in range(2):
        await (await worker.event("run")).finish(None)
    await worker.wait()
