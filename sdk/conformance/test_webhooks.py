"""Webhooks are set, read and removed. The mailboxes get no message, so the broker makes no call."""

from typing import Any

import pytest

from sdk.conformance.driver import DriverError
from tests.support.extensions import needs
from tests.support.receiver import receiving

pytestmark = [
    pytest.mark.anyio,
    pytest.mark.slow,
    pytest.mark.timeout(60, func_only=True),
    needs("features.webhooks"),
]

URL = "https://agent.example/wake?name=b%C3%BCro&n=1"
SECRET = "whsec_" + "ab+/" * 8


async def test_set_get_remove(client: Any, box: str) -> None:
    """H1: a webhook gets a secret, and keeps it until the program gives another one, or removes the webhook."""
    first = await client.webhook_set(box, "https://agent.example/")
    assert first.secret.startswith("whsec_")
    assert (first.calls, first.failures, first.last_ms, first.problem) == (0, 0, 0, "")
    assert (await client.webhook_set(box, URL)).secret == first.secret
    assert (await client.webhook_set(box, URL, secret=SECRET)).secret == SECRET
    found = await client.webhook_get(box)
    assert (found.url, found.secret) == (URL, SECRET)
    await client.webhook_remove(box)
    for call in (client.webhook_get, client.webhook_remove):
        with pytest.raises(DriverError, match=r"NotFound: .*WEBHOOK_NOT_FOUND"):
            await call(box)


async def test_rejected_webhooks(client: Any, box: str) -> None:
    """H2: a private address, a wrong secret and a missing owner token are errors, which do not show the secret."""
    with (
        receiving() as receiver,
        pytest.raises(DriverError, match=r"not a public address.*INVALID_REQUEST"),
    ):
        await client.webhook_set(box, receiver.url)
    with pytest.raises(DriverError, match="INVALID_REQUEST") as raised:
        await client.webhook_set(box, URL, secret="my password")
    assert "my password" not in str(raised.value)
    with pytest.raises(DriverError, match="MAILBOX_NOT_FOUND"):
        await client.webhook_set(box.partition("~")[0], URL)


async def test_events_of_a_webhook(client: Any, box: str) -> None:
    """H1: the record has the events that a program has chosen, and the address of the console."""
    events, console_url = ["task.question_asked"], "https://mq9.example"
    await client.webhook_set(box, URL, events=events, console_url=console_url)
    found = await client.webhook_get(box)
    assert (found.events, found.console_url) == (events, console_url)
    assert "events" not in (await client.webhook_set(box, URL)).fields
