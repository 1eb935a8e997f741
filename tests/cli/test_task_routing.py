"""`mq9 task show` says why a task has gone to its agent."""

import pytest

import mq9
from tests.cli.conftest import Cli


@pytest.mark.slow
def test_show_names_the_agent_and_its_rivals(cli: Cli) -> None:
    with mq9.connect_sync(cli.env["MQ9_URL"]) as client:
        for name in ("tuner.1", "tuner.2"):
            client.agent_register({"name": name, "description": "tunes pianos"})
        task = client.submit(mq9.Capability("tunes pianos"), "grand")
        for name in ("tuner.1", "tuner.2"):
            cli.ok("agent", "unregister", name)
    agent, shown = task.id.partition("/")[0], cli.ok("task", "show", task.id).out
    assert f'"tunes pianos" to {agent} (confidence' in shown
    assert "equally fit, backlog 0" in shown
    assert cli.ok("task", "show", task.id, "--json").json["routing"]["agent"] == agent
