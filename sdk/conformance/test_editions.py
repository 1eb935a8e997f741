"""Each client reads MQ9_EDITION (docs/reference/compatibility.md)."""

from __future__ import annotations

from contextlib import closing

import pytest

from sdk.conformance.driver import Driver, DriverError
from sdk.conformance.sdks import driver_command

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(120, func_only=True)]


def driver_with(language: str, edition: str) -> closing[Driver]:
    driver = Driver(language, ["env", f"MQ9_EDITION={edition}", *driver_command(language)])
    driver.attach()
    return closing(driver)


async def test_edition_is_checked_at_the_connect(sdk, shared_server):
    """C20: the name of a release is an edition too, as people write it."""
    refusal = r"MQ9_EDITION must be 0\.7, 0\.8 or 0\.9, not .?0\.80"
    with driver_with(sdk.language, "0.80") as driver, pytest.raises(DriverError, match=refusal):
        await driver.connect(shared_server.url)
    with driver_with(sdk.language, " 0.8.0\r") as driver:
        client = await driver.connect(shared_server.url)
        mailbox = await client.mailbox_create(ttl_s=60)
        await driver.close_clients()
    assert mailbox.address
