"""Routing treats an agent with a paused mailbox as busy, and never as gone."""

import pytest

from broker_node.registry.fit.query import LESS_FIT
from mq9.common.config.limits import AGENT_GONE_S
from tests.routing.fleet import Fleet

pytestmark = pytest.mark.slow


def add_paused(fleet: Fleet, name: str) -> None:
    fleet.is_registered = True
    fleet.add(name)
    assert not fleet.client.command(f"MAILBOX.PAUSE.{name}")["error"]


def test_an_equal_agent_gets_new_and_waiting_work(fleet: Fleet) -> None:
    fleet.is_registered = True
    fleet.add("one", "two")
    sent = fleet.submit()
    [other] = {"one", "two"} - {sent["agent"]}
    assert not fleet.client.command(f"MAILBOX.PAUSE.{sent['agent']}")["error"]
    assert [fleet.submit()["agent"] for _ in range(3)] == [other] * 3
    fleet.advance(25)
    fleet.take(other)
    fleet.advance(10)
    assert fleet.status(sent)["mail_address"] == other


def test_stopped_workers_lose_no_work_until_an_exclusion(fleet: Fleet) -> None:
    add_paused(fleet, "old")
    sent = fleet.submit()
    fleet.stop("old")
    fleet.add("new", confidence=0.6, verdict=LESS_FIT)
    fleet.change("old", is_gone=True)
    fleet.advance(3 * AGENT_GONE_S)
    assert (fleet.status(sent)["mail_address"], fleet.submit()["agent"]) == ("old", "old")
    fleet.change("old", is_retired=True)
    body = {"name": "old", "exclusion": "excluded"}
    assert not fleet.client.command("AGENT.EXCLUDE", body)["error"]
    fleet.advance(60)
    assert fleet.status(sent)["mail_address"] == "new"


@pytest.mark.parametrize("duration", [0, 3 * AGENT_GONE_S])
def test_workers_have_time_to_start_after_the_pause(fleet: Fleet, duration: int) -> None:
    add_paused(fleet, "old")
    sent = fleet.submit()
    assert not fleet.client.command("MAILBOX.PAUSE.old", {"duration": duration})["error"]
    fleet.stop("old")
    fleet.add("new", confidence=0.6, verdict=LESS_FIT)
    fleet.change("old", is_gone=True)
    fleet.advance(3 * AGENT_GONE_S)
    if not duration:
        assert fleet.client.command("MAILBOX.RESUME.old")["was_paused"]
    fleet.advance(AGENT_GONE_S - 2)
    assert fleet.status(sent)["mail_address"] == "old"
    fleet.advance(2 * AGENT_GONE_S)
    assert fleet.status(sent)["mail_address"] == "new"
