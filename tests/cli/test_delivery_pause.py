"""mq9 agent pause, mq9 mailbox pause, and --debounce"""

from __future__ import annotations

import pytest

from tests.cli.conftest import Cli

pytestmark = pytest.mark.slow


def test_person_pauses_an_agent_by_its_name(cli: Cli) -> None:
    name = "Agent in an incident"
    [box] = cli.ok("mailbox", "create", "incident.work").lines
    cli.ok("agent", "register", name, "--mailbox", box)
    assert "paused until" in cli.ok("agent", "pause", name, "--for=1h", "--reason=incident").out
    assert "incident" in cli.ok("mailbox", "info", box).out
    submit = ("task", "submit", box, "work", "--delay=1h", "--debounce=k")
    [replaced], [task] = cli.ok(*submit).lines, cli.ok(*submit).lines
    assert "debounce" in cli.ok("task", "show", replaced).out
    assert "delivery is paused (incident)" in cli.ok("task", "show", task).out
    assert cli.ok("mailbox", "resume", box, "--json").json == {"was_paused": True}
    cli.ok("agent", "unregister", name)
