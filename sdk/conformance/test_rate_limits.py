"""A rate limit of a grant is an error of its own, with a time to retry."""

import pytest

from sdk.conformance.driver import DriverError
from sdk.conformance.renewals import GRANTS, USER
from tests.support.issuer import Issuer

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(120, func_only=True)]

DOCUMENT = f"""{GRANTS}
{USER} never send slow rate=1/s
{USER} never send closed
"""


@pytest.fixture
async def limited(start_server, sdk, tmp_path):
    """A client that may send one message per second to `slow`."""
    issuer = Issuer(tmp_path)
    (tmp_path / "access").write_text(DOCUMENT)
    server = start_server(embedding="none", access_file=str(tmp_path / "access"), **issuer.settings)
    client = await sdk.connect(server.url, token=issuer.token(USER))
    for name in ("slow", "closed", "jobs"):
        await client.mailbox_create(name)
    yield client
    await client.close()


async def first_refusal(client, address):
    with pytest.raises(DriverError) as caught:  # a new second can begin at any time
        for _ in range(20):
            await client.send(address, "x")
    return caught.value


async def test_rate_limit_has_a_time_to_retry(limited):
    """E3: the error keeps its code, and differs from that of a missing grant."""
    refusal = await first_refusal(limited, "slow")
    assert (refusal.kind, refusal.code, refusal.retryable) == ("Forbidden", "FORBIDDEN", True)
    assert 0 < refusal.retry_after_s <= 1
    assert "rate limit" in refusal.text
    refusal = await first_refusal(limited, "closed")
    assert (refusal.code, refusal.retryable, refusal.retry_after_s) == ("FORBIDDEN", False, None)


async def test_worker_waits_for_a_rate_limit(limited):
    """E3: results with `sends`, and subtasks, wait for the next second, and use no attempt."""
    worker = await limited.work("jobs")
    task = await limited.submit("jobs", "x")
    run = await worker.event("run")
    await first_refusal(limited, "slow")
    await run.submit("slow", "child")
    await run.send("slow", "with the result")
    await run.finish("done")
    assert await task.result() == "done"
    assert (await task.status()).attempt == 1


async def test_sends_above_the_rate_fail_the_task(limited):
    """E3: no wait helps a result with more messages than one second permits."""
    worker = await limited.work("jobs")
    task = await limited.submit("jobs", "x")
    run = await worker.event("run")
    await run.send("slow", "one")
    await run.send("slow", "two")
    await run.finish("done")
    with pytest.raises(DriverError, match="in one second"):
        await task.result()
