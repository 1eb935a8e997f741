"""Only an agent that fits gets a request, equal ones share the load, and each decision explains itself."""

from collections import Counter

import pytest

from broker_node.registry.fit.query import BELOW_THRESHOLD, LESS_FIT
from mq9.errors import error
from tests.routing.fleet import MESSAGES_MAX, Fleet, header_of, item_of, verdicts
from tests.support.later import BOSS_KEY
from tests.support.tenants import enter, tenant_lines

CODES = {"offline": "NO_AGENT", "forbidden": "NO_AGENT", "full": "MAILBOX_FULL"}


@pytest.mark.parametrize("obstacle", CODES)
def test_only_an_equal_replaces_the_best(fleet: Fleet, obstacle: str) -> None:
    fleet.add("best")
    fleet.add("near", confidence=0.6, verdict=LESS_FIT)
    fleet.add("far", confidence=0.2, verdict=BELOW_THRESHOLD)
    fleet.change("best", is_available=obstacle != "offline")
    fleet.fill("best", MESSAGES_MAX * (obstacle == "full"))
    fleet.scene.grant(
        "eve may receive $agents",
        "eve may send >",
        *["eve never send best"] * (obstacle == "forbidden"),
    )
    fleet.scene.log_in(fleet.client)
    for reply in (fleet.route(), fleet.submit(msg_id="7")):
        assert reply["code"] == CODES[obstacle]
        assert verdicts(reply) == {"best": obstacle, "near": "less_fit", "far": "below_threshold"}
        assert obstacle in reply["error"]
    assert not fleet.pins()
    fleet.add("equal", confidence=0.88)
    routing = fleet.status(fleet.submit(msg_id="7"))["routing"]
    assert (routing["agent"], routing["reason"], verdicts(routing)["best"]) == (
        "equal",
        "best_fit",
        obstacle,
    )


def test_a_burst_levels_the_backlogs(fleet: Fleet) -> None:
    fleet.add("one", "two", "six")
    fleet.fill("one", 6)
    replies = fleet.submit_together([f"id{number}" for number in range(36)])
    counts = fleet.counts("one", "two", "six")
    assert sum(counts) == 42
    # each broker makes up for the same difference
    assert max(counts) - min(counts) <= 6 * (len(fleet.clients) - 1)
    assert fleet.status(replies[0])["routing"]["reason"] == "least_backlog"


def test_idle_equals_alternate(fleet: Fleet) -> None:
    fleet.add("one", "two", "six")
    for _ in range(6):
        fleet.on_task("UPDATE", fleet.take(fleet.submit()["agent"]), state="completed")
    assert fleet.counts("one", "two", "six") == [2, 2, 2]


def test_requests_without_replies_are_shared_too(fleet: Fleet) -> None:
    fleet.add("one", "two", "six")
    for _ in range(6):
        fleet.scene.host.broker.on_command(
            fleet.client, b"$mq9.AI.AGENT.SEND", b"", header_of(), b"work"
        )
        fleet.advance(0)
    assert fleet.counts("one", "two", "six") == [2, 2, 2]


def test_mailbox_that_fills_up_passes_the_rest_on(fleet: Fleet) -> None:
    fleet.add("one", "two")
    fleet.fill("one", MESSAGES_MAX - 2)
    replies = fleet.submit_together(list("abcdef"), min_confidence=0)
    assert Counter(each["agent"] for each in replies) == {"one": 2, "two": 4}
    again = fleet.submit_together(list("abcdef"), min_confidence=0)
    assert [each["task"] for each in again] == [each["task"] for each in replies]


def test_task_leaves_a_busy_agent_only_for_a_free_equal(fleet: Fleet) -> None:
    fleet.add("one", "two")
    fleet.add("near", confidence=0.6, verdict=LESS_FIT)
    fleet.poll("near")
    running = {
        name: fleet.take(name) for name in (fleet.submit()["agent"], fleet.submit()["agent"])
    }
    sent = fleet.submit(start_within=1)
    fleet.advance(3)
    assert fleet.status(sent)["mail_address"] == "one"
    fleet.on_task("UPDATE", running["two"], state="completed")
    fleet.poll("two")
    fleet.advance(3)
    status = fleet.status(sent)
    assert (status["state"], status["routing"]["reason"]) == ("working", "not_started")
    assert verdicts(status["routing"]) == {
        "two": "chosen",
        "one": "not_started",
        "near": "less_fit",
    }


def test_rejected_task_ends_after_the_last_equal(fleet: Fleet) -> None:
    fleet.add("one", "two")
    fleet.add("near", confidence=0.6, verdict=LESS_FIT)
    sent = fleet.submit()
    fleet.reject("one")
    fleet.reject("two")
    status = fleet.status(sent)
    assert (status["state"], status["routing"]["reason"], fleet.counts("near")) == (
        "rejected",
        "rejected",
        [0],
    )


@pytest.mark.parametrize(
    "change",
    [
        {"verdict": BELOW_THRESHOLD},
        {"confidence": 0.6, "verdict": LESS_FIT},
        {"is_available": False},
        {"mailbox": "new"},
    ],
)
def test_task_never_moves_to_an_agent_that_has_changed(
    fleet: Fleet, change: dict[str, object]
) -> None:
    fleet.add("one", "two")
    sent = fleet.submit(start_within=1, tags="eu")
    fleet.change("two", **change)
    fleet.poll("two")
    fleet.advance(3)
    fleet.reject("one")
    assert (fleet.status(sent)["state"], fleet.counts("two")) == ("rejected", [0])
    assert (fleet.queries[-1].text, fleet.queries[-1].tags) == ("pay an invoice", {"eu"})


def test_move_waits_for_the_registry(fleet: Fleet) -> None:
    fleet.add("one", "two")
    sent = fleet.submit()
    fleet.failure = error("UNAVAILABLE", reason="the model is loading")
    fleet.reject("one")
    assert fleet.counts("two") == [0]
    fleet.failure = None
    fleet.advance(6)
    assert fleet.status(sent)["mail_address"] == "two"


def test_what_cannot_move_avoids_a_crashed_agent(fleet: Fleet) -> None:
    fleet.add("crashed", "alive")
    fleet.client.send("alive", b"plan", task="new")
    parent = fleet.take("alive")
    assert fleet.route(route_id="batch")["agent"] == "alive"
    assert fleet.on_task("SUBMIT", parent, key="k", sends=[item_of()])["mail_address"] == "alive"


def test_task_waits_for_the_first_agent_that_returns(fleet: Fleet) -> None:
    fleet.add("one", "two")
    for name in fleet.agents:
        fleet.change(name, is_available=False)
    sent = fleet.submit(wait_for_offline=True, start_within=1)
    fleet.advance(3)
    routing = fleet.status(sent)["routing"]
    assert (routing["agent"], routing["reason"]) == ("one", "wait_for_offline")
    fleet.poll("two")
    fleet.advance(3)
    assert fleet.status(sent)["state"] == "working"


def test_unchecked_alternatives_of_0_6_are_dropped(fleet: Fleet) -> None:
    fleet.add("best", "far")
    as_stored = {"task": "new", "capability": "pay", "alternatives": "far", "start_within": 1}
    tasks = [
        fleet.client.send("best", b"work", **as_stored) | {"mail_address": "best"} for _ in range(2)
    ]
    fleet.reject("best")
    fleet.advance(2)
    assert ([fleet.status(each)["state"] for each in tasks], fleet.counts("far")) == (
        ["rejected", "submitted"],
        [0],
    )


def test_conversation_stays_with_its_agent(fleet: Fleet) -> None:
    fleet.add("one", "two")
    fleet.create("talk")
    [agent] = {each["agent"] for each in fleet.submit_together(list("abcd"), session="talk")}
    [other] = {"one", "two"} - {agent}
    assert fleet.submit(capability="other words", session="talk")["agent"] == agent
    assert (fleet.route(session="talk")["reason"], fleet.route()["agent"]) == (
        "conversation",
        other,
    )
    fleet.change(agent, verdict=LESS_FIT)
    assert fleet.submit(session="talk")["agent"] == agent
    assert fleet.route(capability="a new subject", session="talk")["agent"] == other
    fleet.change(agent, is_available=False)
    assert fleet.submit(session="talk", wait_for_offline=True)["agent"] == agent
    assert fleet.submit(session="talk")["agent"] == other
    fleet.change(agent, is_available=True)
    assert fleet.submit(session="talk")["agent"] == other


def test_conversation_follows_a_rejected_task(fleet: Fleet) -> None:
    fleet.add("one", "two")
    fleet.create("talk")
    fleet.reject(fleet.submit(session="talk")["agent"])
    assert fleet.submit(session="talk")["agent"] == "two"


def test_reader_sees_only_agents_that_it_may_find(fleet: Fleet) -> None:
    fleet.add("one", "secret")
    sent = fleet.submit()
    fleet.scene.grant("eve may receive one")
    fleet.scene.log_in(fleet.client)
    assert verdicts(fleet.status(sent)["routing"]) == {"one": "chosen"}
    assert "secret" not in str([fleet.status(sent), fleet.take("one")])


def test_only_the_broker_records_a_decision(fleet: Fleet) -> None:
    fleet.add("one")
    direct = fleet.client.send("one", b"work", task="new", route_choice="[]")
    assert "routing" not in fleet.status(direct | {"mail_address": "one"})
    assert fleet.status(fleet.submit(route_choice="[]"))["routing"]["agent"] == "one"


def test_options_are_cleaned_or_rejected(fleet: Fleet) -> None:
    for wrong in (
        {"min_confidence": 1.5},
        {"min_confidence": float("nan")},
        {"wait_for_offline": "no"},
        {"capability": "\xa0"},
    ):
        assert fleet.route(**wrong)["code"] == fleet.submit(**wrong)["code"] == "INVALID_HEADER"
    assert (
        fleet.route(capability="\ufeff pay \t it", tags=" EU, legal", min_confidence=0.7)[
            "min_confidence"
        ]
        == 0.7
    )
    assert [(each.text, each.tags) for each in fleet.queries] == [("pay it", {"eu", "legal"})]


def test_tenants_have_short_names_and_own_pins(fleet: Fleet) -> None:
    fleet.add("acme.one", "acme.two", "shop.one")
    fleet.scene.grant("boss may manage $access", *tenant_lines("acme", "shop"))
    for tenant in ("shop", "acme"):
        client = enter(fleet.scene, tenant)
        sent = client.request("$mq9.AI.AGENT.SEND", b"work", header_of(task="new", msg_id="7"))
        assert (sent["agent"], sent.get("duplicate")) == ("one", None)
    status = client.request(f"$mq9.AI.TASK.GET.one.{sent['task']}", {"why": True})
    assert verdicts(status["routing"]) == {"one": "chosen", "two": "equally_fit"}
    body = {"fence": fleet.take("acme.one")["fence"], "key": "k", "sends": [item_of()]}
    fleet.fill("acme.one", 2)
    fleet.fill("acme.two", 1)
    fleet.take("acme.two")
    assert client.request(f"$mq9.AI.TASK.SUBMIT.one.{sent['task']}", body)["mail_address"] == "two"
    assert fleet.queries[-1].prefix == "acme."
    for name in fleet.agents:
        fleet.change(name, is_available=False)
    refusal = client.request("$mq9.AI.AGENT.ROUTE", b"", header_of())
    assert "one (0.90, offline)" in refusal["error"]
    assert "acme" not in str([status, refusal, fleet.take("acme.two")["headers"]])
    boss, reply = fleet.scene.connect(BOSS_KEY), {"next": 0}
    while "next" in reply:
        reply = boss.request(
            f"$mq9.AI.TENANT.STATE.{reply['next']}", {"name": "acme", "remove": True}
        )
    assert len(fleet.pins()) == 1
