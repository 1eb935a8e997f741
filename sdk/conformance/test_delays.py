"""Delayed messages and tasks that are canceled and moved."""

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from sdk.conformance.driver import DriverError

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]


async def test_delayed_messages(client: Any) -> None:
    """D1: the receipt of a delayed message has an id, with which it is canceled or moved until it is due."""
    box = (await client.mailbox_create(ttl_s=600)).address
    never, soon = [
        await client.send(box, text, delay_s=3600, msg_id=text) for text in ("never", "soon")
    ]
    assert (
        (await client.send(box, "soon", delay_s=3600, msg_id="soon")).delay_id
        == soon.delay_id
        != never.delay_id
    )
    await client.delayed_move(box, never.delay_id, at=datetime.now(UTC) + timedelta(days=1))
    await client.delayed_cancel(box, never.delay_id)
    await client.delayed_move(box, soon.delay_id, delay_s=0)
    worker = await client.work(box)
    assert (await worker.event("run")).value == "soon"
    assert (await client.mailbox_info(box)).delayed == 0
    with pytest.raises(DriverError) as failure:
        await client.delayed_cancel(box, soon.delay_id)
    assert failure.value.code == "MESSAGE_NOT_FOUND"


async def test_delayed_tasks(client: Any) -> None:
    """D2: a delayed task exists at once, and can be canceled and moved."""
    box = (await client.mailbox_create(ttl_s=600)).address
    never, soon = [await client.submit(box, text, delay_s=3600) for text in ("never", "soon")]
    assert (await soon.status()).state == "submitted"
    await never.cancel()
    await soon.move(delay_s=0)
    worker = await client.work(box)
    run = await worker.event("run")
    with pytest.raises(DriverError) as failure:
        await soon.move(delay_s=60)
    assert (run.value, failure.value.code) == ("soon", "TASK_CHANGED")
    await run.finish("done")
    assert (await soon.result(), (await never.status()).state) == ("done", "canceled")
