"""Each client reads MQ9_EDITION (docs/reference/compatibility.md)."""

from contextlib import closing

import pytest

from sdk.conformance.driver import Driver, DriverError
from sdk.conformance.sdks import driver_command
from sdk.conformance.sealed import PLANNER
from sdk.conformance.stepping import begin_step, new_box, run_step
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(120, func_only=True)]


def driver_with(language: str, edition: str) -> closing[Driver]:
    driver = Driver(language, ["env", f"MQ9_EDITION={edition}", *driver_command(language)])
    driver.attach()
    return closing(driver)


async def test_edition_is_checked_at_the_connect(sdk: Driver, shared_server: ServerProcess) -> None:
    """C20: the name of a release is an edition too, as people write it."""
    refusal = r"MQ9_EDITION must be 0\.7, 0\.8 or 0\.9, not .?0\.80"
    with driver_with(sdk.language, "0.80") as driver, pytest.raises(DriverError, match=refusal):
        await driver.connect(shared_server.url)
    with driver_with(sdk.language, " 0.8.0\r") as driver:
        client = await driver.connect(shared_server.url)
        mailbox = await client.mailbox_create(ttl_s=60)
        await driver.close_clients()
    assert mailbox.address


@pytest.mark.parametrize("edition", ["0.7", "0.8"])
async def test_only_edition_0_8_repeats_an_unnamed_error(
    sdk: Driver, shared_server: ServerProcess, edition: str
) -> None:
    """S32: the step after the error runs once in any case."""
    with driver_with(sdk.language, edition) as driver:
        client = await driver.connect(shared_server.url)
        box = await new_box(client, ttl_s=600)
        task, worker = await client.submit(box, "go"), await client.work(box)
        run = await worker.event("run")
        call, attempt = await begin_step(run, "pay")
        await attempt.fail("outage")
        with pytest.raises(DriverError, match="outage"):
            await call
        await run_step(run, "notify", "sent")
        await run.fail("later", delay_s=0)

        run = await worker.event("run")
        if edition == "0.8":
            assert await run_step(run, "pay", "paid") == "paid"
        else:
            with pytest.raises(DriverError, match="outage"):
                await run.step("pay")
        await run.finish(await run.step("notify"))
        assert await task.result() == "sent"
        await driver.close_clients()


async def test_edition_0_8_gets_no_key_after_on_abort(
    sdk: Driver, shared_server: ServerProcess
) -> None:
    """X12: by default, the task would wait for a worker with the key."""
    with driver_with(sdk.language, "0.8") as driver:
        caller = await driver.connect(shared_server.url)
        client = await driver.connect(shared_server.url, **PLANNER)
        box = await new_box(caller, ttl_s=600)
        task, worker = await caller.submit(box, "go"), await client.work(box)
        run = await worker.event("run")
        await run.on_abort("refund")
        with pytest.raises(DriverError, match="NO_KEY"):
            await run.call(box, "lamp", seal_for="nobody", name="ship")
        await run.finish("not shipped")
        assert await task.result() == "not shipped"
        await driver.close_clients()
