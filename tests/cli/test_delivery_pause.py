"""mq9 agent pause, mq9 mailbox pause, and --debounce"""

import time
import urllib.request

import pytest

from tests.cli.conftest import Cli
from tests.support.server import ServerProcess

pytestmark = pytest.mark.slow


def test_person_pauses_an_agent_by_its_name(cli: Cli) -> None:
    name = "Agent in an incident"
    [box] = cli.ok("mailbox", "create", "incident.work").lines
    cli.ok("agent", "register", name, "--mailbox", box)
    assert "paused until" in cli.ok("agent", "pause", name, "--for=1h", "--reason=incident").out
    assert "incident" in cli.ok("mailbox", "info", box).out
    shown = cli.ok("agent", "show", name).out
    assert (", paused\n" in shown, "incident" in shown.partition("delivery")[2]) == (True, True)
    assert ", paused" in cli.ok("agent", "ls").out
    assert ", paused" in cli.ok("agent", "watch", "--prefix", name, "--count=1").out
    [entry] = [
        each for each in cli.ok("agent", "ls", "--json").json["agents"] if each["name"] == name
    ]
    assert entry["delivery_pause"]["reason"] == "incident"
    submit = ("task", "submit", box, "work", "--delay=1h", "--debounce=k")
    [replaced], [task] = cli.ok(*submit).lines, cli.ok(*submit).lines
    assert "debounce" in cli.ok("task", "show", replaced).out
    assert "delivery is paused (incident)" in cli.ok("task", "show", task).out
    assert cli.ok("mailbox", "resume", box, "--json").json == {"was_paused": True}
    cli.ok("agent", "unregister", name)


def test_replaced_agent_shows_its_successor(cli: Cli) -> None:
    cli.ok("agent", "register", "refunds.v1")
    cli.ok("agent", "register", "refunds.v2", "--replaces", "refunds.v1")
    for words in (("show", "refunds.v1"), ("ls", "--all")):
        assert "excluded, replaced by refunds.v2" in cli.ok("agent", *words).out
    cli.ok("agent", "restore", "refunds.v1")
    for name in ("refunds.v1", "refunds.v2"):
        cli.ok("agent", "unregister", name)


@pytest.mark.server(monitor_port=0, embedding="none")
def test_metric_counts_a_pause(server: ServerProcess) -> None:
    def count_paused() -> float:
        lines = []
        for url in server.monitor_urls:
            with urllib.request.urlopen(f"{url}/metrics", timeout=30) as page:  # noqa: S310  # the server of this test
                lines += page.read().decode().splitlines()
        return sum(
            float(each.split()[1]) for each in lines if each.startswith("mq9_mailboxes_paused")
        )

    client = server.raw()
    client.call(b"$mq9.AI.MAILBOX.CREATE", {"name": "box"})
    for verb, count in ((b"PAUSE", 1), (b"RESUME", 0)):
        assert not client.call(b"$mq9.AI.MAILBOX.%b.box" % verb, {})["error"]
        deadline_s = time.monotonic() + 60
        while count_paused() != count:  # The broker counts every two seconds.
            assert time.monotonic() < deadline_s
