"""The absence of an agent makes no other agent fit. The real registry scores by keywords."""

from collections.abc import Iterator

import pytest
from msgspec.structs import replace

from broker_node.cluster.discovery.coordinator import DiscoveryCoordinator
from broker_node.mailbox.model import Requirement, RoutingChoice
from broker_node.mailbox.state.task_record import TaskRecord
from broker_node.registry.fit.query import FITTING_MAX
from broker_node.storage.memory_store import MemoryStore
from mq9.common.config.limits import AGENT_GONE_S, EXPIRED_CARD_KEEP_S
from tests.registry.brokers_with_registry import open_site
from tests.routing.fleet import Fleet, Reply, header_of, item_of, verdicts
from tests.routing.shop import ABSENCES, NEED, TTL_S, Shop
from tests.support import old_rows
from tests.support.later import open_scene
from tests.support.tenants import enter, tenant_lines

pytestmark = pytest.mark.slow


@pytest.fixture(params=["server", "cluster"])
def shop(request: pytest.FixtureRequest) -> Iterator[Shop]:
    with open_site(request.param) as site:
        yield Shop(site)


@pytest.mark.parametrize("how", ABSENCES)
def test_work_of_an_absent_agent_waits_for_the_same_job(shop: Shop, how: str) -> None:
    sent = shop.submit()
    shop.leave(how)
    refused = shop.route()
    assert (refused["code"], "`mq9 agent unregister old`" in refused["error"]) == ("NO_AGENT", True)
    assert "`mq9 agent exclude old --successor NAME`" in shop.status(sent)["waiting"]["text"]
    shop.add("new", "Cancels orders")
    shop.check_tasks()
    assert (shop.route()["agent"], shop.status(sent)["moved_to"]) == ("new", "new")


@pytest.mark.parametrize("how", ["forgotten", "revoked"])
def test_task_remembers_the_job_of_an_agent_without_a_card(shop: Shop, how: str) -> None:
    sent = shop.submit()
    shop.leave(how)
    assert (shop.route()["agent"], shop.status(sent).get("moved_to")) == ("ordering", None)
    shop.call("AGENT.UNREGISTER", name="ordering", release=True)
    shop.add("shipping", "Ships orders")
    shop.check_tasks()
    assert (shop.route()["agent"], shop.status(sent).get("moved_to")) == ("shipping", None)
    shop.add("new", "Cancels the orders of customers")
    shop.check_tasks()
    assert shop.status(sent)["moved_to"] == "new"


def test_subtask_and_conversation_do_not_go_to_the_runner_up(shop: Shop) -> None:
    shop.call("MAILBOX.CREATE", name="boss")
    shop.client.send("boss", b"plan", task="new")
    config = {"fence": True, "hold": True, "ack_wait_ms": 3_600_000}
    [parent] = shop.call("MSG.FETCH.boss", group_name="g", deliver="earliest", config=config)[
        "messages"
    ]
    sends = [item_of(capability=NEED)]
    child = shop.call(
        f"TASK.SUBMIT.boss.{parent['task']}", fence=parent["fence"], key="k", sends=sends
    )
    assert shop.call("AGENT.SEND", header_of(NEED, session="boss"))["agent"] == "old"
    shop.leave("stopped")
    assert shop.status(child)["waiting"]["code"] == "agent_gone"
    assert shop.route(session="boss")["code"] == "NO_AGENT"


@pytest.mark.parametrize("how", ["stopped", "unregistered"])
def test_longer_description_makes_only_a_newcomer_a_successor(shop: Shop, how: str) -> None:
    shop.add("standing", "Cancels standing orders")
    sent = shop.submit("cancel")
    shop.leave(how)
    assert shop.route("cancel")["code"] == "NO_AGENT"
    shop.add("renamed", "Cancels orders quickly")
    shop.check_tasks()
    assert (shop.route("cancel")["agent"], shop.status(sent)["moved_to"]) == ("renamed", "renamed")


@pytest.mark.parametrize("how", ["stopped", "expired", "forgotten"])
def test_operator_names_any_agent_as_the_successor(shop: Shop, how: str) -> None:
    shop.add("desk", "Helps with everything")
    sent = shop.submit()
    shop.leave(how)
    assert shop.name_successor("desk")["known"] == (how != "forgotten")
    shop.skip(30 if how == "forgotten" else 1)  # Only a card leads to the mailbox at once.
    assert shop.status(sent)["moved_to"] == "desk"


def test_named_successors_form_a_chain_but_no_circle(shop: Shop) -> None:
    shop.add("desk", "Helps with everything")
    shop.name_successor("ordering")
    shop.name_successor("desk", name="ordering")
    shop.site.fail_over()
    shop.client = shop.site.host.client()
    assert shop.route()["agent"] == "desk"
    shop.name_successor("old", name="desk")
    assert shop.route()["code"] == "NO_AGENT"
    assert {shop.name_successor(each)["code"] for each in ("old", "", 7, "x" * 999)} == {
        "INVALID_REQUEST"
    }


def test_hidden_agents_neither_inherit_nor_block(shop: Shop) -> None:
    shop.add("secret", "Cancels orders")
    shop.name_successor("secret")
    shop.site.grant("eve may receive $agents.old", "eve may send >")
    shop.client = shop.site.client()
    refused = shop.route()
    assert (verdicts(refused), "secret" in str(refused)) == ({"old": "gone"}, False)
    shop.site.grant("eve may receive $agents.ordering", "eve may send >")
    shop.client = shop.site.client()
    assert verdicts(shop.route()) == {"ordering": "chosen"}


def test_tenant_names_its_own_agent_as_the_successor(shop: Shop) -> None:
    shop.add("acme.old", "Cancels orders")
    shop.add("acme.ordering", "Places orders")
    shop.site.grant(*tenant_lines("acme"))
    body = {"name": "old", "exclusion": "replaced", "successor": "ordering"}
    assert enter(shop.site, "acme").request("$mq9.AI.AGENT.EXCLUDE", body)["known"]
    assert shop.route(agent_filter='{"prefix":"acme."}')["agent"] == "acme.ordering"


def test_tenant_reads_the_command_with_its_own_name_of_the_agent(shop: Shop) -> None:
    shop.add("acme.old", "Cancels orders")
    sent = shop.call("AGENT.SEND", header_of(NEED, task="new", agent_filter='{"prefix":"acme."}'))
    shop.call("AGENT.UNREGISTER", name="acme.old")
    shop.check_tasks()
    shop.site.grant(*tenant_lines("acme"))
    status = enter(shop.site, "acme").request(f"$mq9.AI.TASK.GET.old.{sent['task']}", {"why": True})
    assert "`mq9 agent exclude old --successor NAME`" in status["waiting"]["text"]


def test_restart_does_not_make_a_neighbour_a_successor(shop: Shop) -> None:
    shop.add("standing", "Cancels standing orders")
    shop.leave("stopped")
    shop.call("AGENT.UNREGISTER", name="standing")
    for _ in range(2):  # The second REGISTER is a heartbeat.
        shop.add("standing", "Cancels standing orders")
        assert shop.route("cancel")["code"] == "NO_AGENT"


@pytest.mark.parametrize("how", ["expired", "unregistered"])
@pytest.mark.parametrize("end", ["time", "release", "return"])
def test_expired_card_outlasts_a_failover_and_gets_no_work(shop: Shop, how: str, end: str) -> None:
    shop.leave(how)
    shop.site.fail_over()
    shop.client = shop.site.host.client()
    assert shop.route(wait_for_offline=True)["code"] == "NO_AGENT"
    assert [each["name"] for each in shop.call("AGENT.DISCOVER", status="any")["agents"]] == [
        "ordering"
    ]
    if end == "return":
        shop.site.register("old", description="Cancels orders")
        assert shop.route()["agent"] == "old"
    if end == "time":
        shop.skip(EXPIRED_CARD_KEEP_S)
    else:
        assert not shop.call("AGENT.UNREGISTER", name="old", release=True)["error"]
    assert (shop.route()["agent"], len(shop.site.rows())) == ("ordering", 1)


def with_fixed_alternatives(record: TaskRecord) -> TaskRecord:
    """Return the record as release 0.7 has stored it: with the other agent, and no request."""
    routing = record.opening.choice.routing
    wanted = Requirement(routing.capability, "", False, frozenset(), may_be_offline=False)
    other = b"one" if routing.agent == "two" else b"two"
    choice = RoutingChoice(routing, requirement=wanted)
    return replace(record, opening=replace(record.opening, alternatives=(other,), choice=choice))


def test_a_task_of_release_0_7_still_moves() -> None:
    with open_scene("server", store=MemoryStore()) as scene:
        fleet = Fleet(scene)
        fleet.is_registered = True
        fleet.add("one", "two")
        rejected, waiting = fleet.submit(), fleet.submit()
        old_rows.rewrite(scene.host.broker.store, TaskRecord, with_fixed_alternatives)
        scene.host.restart()
        fleet.connect()
        fleet.reject(rejected["agent"])
        assert fleet.status(rejected)["mail_address"] == waiting["agent"]
        fleet.stop(waiting["agent"])
        fleet.advance(AGENT_GONE_S + 2)
        assert fleet.status(waiting)["mail_address"] == rejected["agent"]


def without_evidence(record: TaskRecord) -> TaskRecord:
    choice = replace(record.opening.choice, evidence=None)
    return replace(record, opening=replace(record.opening, choice=choice))


@pytest.mark.parametrize("shop", ["server"], indirect=True)
def test_task_of_release_0_8_waits_for_the_same_job(shop: Shop) -> None:
    shop.call("AGENT.UNREGISTER", name="ordering", release=True)
    sent, host = shop.submit(), shop.site.host
    old_rows.rewrite(host.broker.store, TaskRecord, without_evidence)
    host.restart()
    shop.client = host.client()
    shop.add("shipping", "Ships orders")
    shop.leave("forgotten")  # That release has kept no card of an expired agent.
    assert shop.status(sent).get("moved_to") is None
    shop.add("new", "Cancels orders")
    shop.check_tasks()
    assert shop.status(sent)["moved_to"] == "new"


def test_new_name_with_another_description_is_no_successor(shop: Shop) -> None:
    shop.call("AGENT.UNREGISTER", name="ordering", release=True)
    sent = shop.submit()
    shop.leave("stopped")
    shop.add("new", "Voids orders")
    shop.check_tasks()
    assert (shop.route().get("agent"), shop.status(sent).get("moved_to")) == (None, None)


def test_stopped_agent_is_listed_until_it_expires(shop: Shop) -> None:
    def listed(status: str, **query: str) -> dict[str, str]:
        agents = shop.call("AGENT.DISCOVER", b"", status=status, **query)["agents"]
        return {each["name"]: each["status"] for each in agents}

    shop.call("AGENT.UNREGISTER", name="old", mailbox="old", instance="1")
    assert listed("stopped") == listed("stopped", text="cancels") == {"old": "stopped"}
    assert (set(listed("any")), set(listed("any,stopped"))) == ({"ordering"}, {"ordering", "old"})
    shop.skip(TTL_S + 1)
    assert listed("stopped") == {}


def reply_in_time(shop: Shop, subject: bytes) -> Reply:
    """Move the clock until a request has its reply.

    It stands still during a search of a cluster, whose deadline would overtake the ranking threads.
    """
    searchers = [host.broker.agents for host in shop.site.brokers]
    coordinators = [each for each in searchers if isinstance(each, DiscoveryCoordinator)]

    def has_reply() -> bool:
        if not any(each.queries_in_progress for each in coordinators):
            shop.site.advance(1)
        return any(each[0] == subject for each in shop.client.received)

    shop.site.host.loop.run_until(has_reply)
    return shop.client.decode(subject)


def test_imported_card_gets_work_only_after_a_worker(shop: Shop) -> None:
    need = header_of("convert currencies", task="new")
    shop.call("MAILBOX.CREATE", name="card")
    shop.site.register("card", description="Converts currencies", source_hash=7)
    refusal = reply_in_time(shop, shop.client.publish("AGENT.SEND", {}, need))
    assert "'card' fits, but no worker" in refusal["error"]
    before_the_worker = shop.client.publish("AGENT.SEND", {}, need)
    assert shop.route("convert currencies")["reason"] == "no_worker"
    shop.call("MSG.FETCH.card", group_name="workers", config={"max_wait_ms": 0})
    assert shop.call("AGENT.SEND", need)["agent"] == "card"
    assert reply_in_time(shop, before_the_worker)["agent"] == "card"


def test_imported_card_with_a_webhook_gets_work(shop: Shop) -> None:
    shop.call("MAILBOX.CREATE", name="card")
    shop.site.register("card", description="Converts currencies", source_hash=7)
    assert not shop.call("WEBHOOK.SET.card", url="https://hook.invalid/")["error"]
    assert shop.route("convert currencies")["reason"] == "best_fit"


def test_caller_can_wait_for_the_worker_of_a_card(shop: Shop) -> None:
    need = header_of("convert currencies", task="new", wait_for_offline=True)
    shop.call("MAILBOX.CREATE", name="card")
    shop.site.register("card", description="Converts currencies", source_hash=7)
    assert shop.call("AGENT.SEND", need)["agent"] == "card"
    shop.add("exchange", "Converts currencies at the rates of today")
    assert shop.call("AGENT.SEND", need)["agent"] == "exchange"


def test_catalog_of_imported_cards_hides_no_agent(shop: Shop) -> None:
    for number in range(30):
        shop.site.register(f"cancel.order.{number}", description=NEED, source_url="example.com")
    shop.submit()
    assert shop.route()["agent"] == "old"
    assert shop.route(agent_filter='{"min_confidence": 0}')["agent"] in ("old", "ordering")


def test_served_import_is_found_behind_unserved_ones(shop: Shop) -> None:
    need = "convert currencies quickly"
    for number in range(FITTING_MAX + 10):
        shop.site.register(f"convert.currencies.{number}", description=need, source_hash=7)
    shop.call("MAILBOX.CREATE", name="card")
    shop.site.register("card", description="Converts currencies", source_hash=7)
    shop.call("MSG.FETCH.card", group_name="workers", config={"max_wait_ms": 0})
    assert shop.route(need)["agent"] == "card"
    assert shop.route(need, agent_filter='{"min_confidence": 0}')["agent"] == "card"


def test_imported_card_with_a_watching_worker_gets_work(shop: Shop) -> None:
    need = "convert currencies"
    shop.call("MAILBOX.CREATE", name="card")
    shop.site.register("card", description="Converts currencies", source_hash=7)
    worker = shop.site.host.client()
    worker.publish("MSG.FETCH.card", {"config": {"max_wait_ms": 5000}})
    shop.site.advance(0.01)
    for _ in range(2):  # At the second request, the worker is busy with the first one.
        assert shop.route(need)["reason"] == "best_fit"
        assert shop.call("AGENT.SEND", header_of(need))["agent"] == "card"
    worker.close()
    shop.site.advance(1)
    assert shop.route(need)["reason"] == "no_worker"


def test_observer_of_a_card_takes_no_work_from_an_agent(shop: Shop) -> None:
    shop.call("MAILBOX.CREATE", name="cancel.order")
    shop.site.register("cancel.order", description=NEED, source_hash=7)
    shop.site.host.client().publish("MSG.FETCH.cancel.order", {"config": {"max_wait_ms": 5000}})
    shop.site.advance(0.01)
    assert "cancel.order" not in verdicts(shop.route())
    shop.submit()


def run_and_stop(shop: Shop, name: str, *, has_webhook: bool) -> None:
    """Run an agent with the job of `old`, whose worker leaves a consumer group behind."""
    shop.site.advance(1)
    shop.call("MAILBOX.CREATE", name=name)
    shop.site.register(name, description="Cancels orders", instance="1", ttl=TTL_S)
    shop.call(f"MSG.FETCH.{name}", group_name="workers", config={"max_wait_ms": 0})
    if has_webhook:
        assert not shop.call(f"WEBHOOK.SET.{name}", url="https://hook.invalid/")["error"]
    shop.call("AGENT.UNREGISTER", name=name, mailbox=name, instance="1")


@pytest.mark.parametrize(
    ("webhooks", "chosen"),
    [((), "third"), (("second",), "second"), (("second", "third"), "third")],
)
def test_offline_agent_with_a_webhook_or_seen_last_wins(
    shop: Shop, webhooks: tuple[str, ...], chosen: str
) -> None:
    shop.leave("stopped")
    for name in ("second", "third"):
        run_and_stop(shop, name, has_webhook=name in webhooks)
    shop.site.fail_over()
    shop.client = shop.site.host.client()
    need = header_of(NEED, task="new", wait_for_offline=True)
    assert [shop.call("AGENT.SEND", need)["agent"] for _ in range(3)] == [chosen] * 3
    shop.add("running", "Cancels orders")
    assert shop.call("AGENT.SEND", need)["agent"] == "running"


def test_latest_of_many_former_names_gets_the_work(shop: Shop) -> None:
    shop.leave("stopped")
    names = [f"v{number}" for number in range(FITTING_MAX + 10)]
    for name in names:
        run_and_stop(shop, name, has_webhook=False)
    assert {shop.route(wait_for_offline=True)["agent"] for _ in range(10)} == {names[-1]}


def test_conversation_leaves_a_name_that_nothing_wakes(shop: Shop) -> None:
    shop.call("MAILBOX.CREATE", name="talk")
    need = header_of(NEED, session="talk", wait_for_offline=True)
    assert shop.call("AGENT.SEND", need)["agent"] == "old"
    shop.leave("stopped")
    run_and_stop(shop, "renamed", has_webhook=True)
    assert shop.call("AGENT.SEND", need)["agent"] == "renamed"
