"""The sessions of devices in the web console, in a real browser."""

import pytest

from tests.cli.conftest import Cli
from tests.conftest import MakeServer
from tests.protocols.mqtt.raw import RawDevice
from tests.support.browser import Browser
from tests.support.console import chromium, click, confirm, text_has

__all__ = ["chromium"]  # a fixture


@pytest.mark.slow
def test_operator_sees_and_removes_an_mqtt_session(
    chromium: Browser, start_server: MakeServer
) -> None:
    server = start_server(monitor_port=0, mqtt_port=0)
    with RawDevice(server.mqtt_port) as device, RawDevice(server.mqtt_port) as sender:
        device.connect("<b>pump</b>", is_clean=False, session_expiry_s=7200).subscribe(
            "plant/#", qos=1
        )
        device.disconnect()
        sender.connect().publish("plant/stop", b"now", user=(("mq9-priority", "critical"),))
    chromium.open(f"{server.monitor_url}/console/#/devices")
    chromium.wait_for(text_has("Only operators see the sessions"))
    chromium.open("about:blank")
    chromium.open(Cli(None).ok("console", "--data-dir", str(server.data_dir)).out.strip())
    chromium.wait_for(text_has("Log out").replace("main", "header"))
    for text, where in (("Mailboxes", "header"), ("MQTT", "main"), ("<b>pump</b>", "main")):
        chromium.wait_for(click(text, where))
    for text in ("is offline", "plant/#", "1 message in the queue", "plant/stop", "critical"):
        chromium.wait_for(text_has(text))
    chromium.run(click("Remove the session"))
    chromium.run(confirm())
    chromium.wait_for(text_has("No matching persistent sessions"))
