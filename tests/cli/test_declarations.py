"""The options --replaces and --temporary."""

import pytest

from tests.cli.conftest import Cli
from tests.support.server import ServerProcess

pytestmark = pytest.mark.slow


def test_trial_is_forgotten_and_a_new_version_inherits(server: ServerProcess) -> None:
    cli = Cli(server.url)
    cli.env |= {"MQ9_AGENT_KEY": "k" * 32, "MQ9_TIMEOUT": "60"}
    work = ("work", "shlex:quote", "--until-empty", "--description", "Cancels orders")
    route = ("agent", "route", "cancel an order", "--json")
    cli.ok("agent", "register", "general", "-d", "Handles orders")
    cli.ok(*work, "--name", "trial", "--temporary")
    assert cli.ok(*route).json["agent"] == "general"
    cli.ok(*work, "--name", "old")
    assert cli(*route).code != 0
    cli.ok("agent", "register", "new", "-d", "Voids orders", "--replaces", "old")
    assert cli.ok(*route).json["agent"] == "new"
