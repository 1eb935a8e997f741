"""The console works behind a proxy that forwards only its path, as the chart's Ingress does."""

import pytest

from broker_node.monitor.http import PAGES
from tests.conftest import MakeServer
from tests.support.browser import Browser
from tests.support.console import DOCUMENT, chromium, log_in, text_has

__all__ = ["chromium"]  # a fixture


@pytest.mark.slow
def test_console_needs_no_page_outside_its_path(
    chromium: Browser, start_server: MakeServer, tmp_path
) -> None:
    (tmp_path / "access").write_text(DOCUMENT)
    server = start_server(access_file=str(tmp_path / "access"), monitor_port=0)
    chromium.call("Network.enable")
    chromium.call("Network.setBlockedURLs", urls=[f"{server.monitor_url}{each}*" for each in PAGES])

    chromium.open(f"{server.monitor_url}/console")
    chromium.wait_for(text_has("Log in first"))
    log_in(chromium, server, "boss", "")
    for page, text in (
        ("", "Messages per second"),
        ("mailboxes", "0 mailboxes"),
        ("brokers", "mq9 console"),
        ("offsets", "A single server has no such list"),
    ):
        chromium.run(f"location.hash = '#/{page}'")
        chromium.wait_for(text_has(text))
