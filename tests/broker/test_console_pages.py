"""The console follows the cursor of a cut reply, or says that it has stopped."""

from pathlib import Path

import pytest

import mq9
from mq9.common.config.limits import FETCH_BYTES_MAX
from tests.access.gateway_keys import DOCUMENT as TENANTS
from tests.access.gateway_keys import KEYS
from tests.conftest import MakeServer
from tests.support.browser import Browser
from tests.support.console import chromium, click, confirm, fill_in, text_has

__all__ = ["chromium"]  # a fixture


@pytest.mark.slow
def test_large_messages_and_many_tasks(
    chromium: Browser, start_server: MakeServer, tmp_path: Path
) -> None:
    (tmp_path / "access").write_text(TENANTS)
    server = start_server(access_file=str(tmp_path / "access"), monitor_port=0)
    with mq9.connect_sync(server.url, token=KEYS["acme"][0], timeout_s=60) as client:
        client.mailbox_create("documents")
        for _ in range(8):
            client.send("documents", b"\xff" * (FETCH_BYTES_MAX // 8))
        client.send("documents", "the newest document")
        client.submit_many(client.mailbox_create("jobs"), ["job"] * 1001)

    chromium.open(f"{server.monitor_url}/")
    chromium.wait_for(text_has("Log in first"))
    chromium.run(click("Log in", "header"))
    chromium.run(f"{fill_in('secret', KEYS['acme'][0])}; {confirm()}")
    chromium.wait_for(text_has("its numbers are lower bounds"))
    chromium.run("location.hash = '#/mailbox/documents'")
    chromium.wait_for(text_has("the newest document"))
