"""For each rule of a broker: the program of release 0.8, and the opposite one of 0.9."""

from collections.abc import Iterator
from contextlib import closing

import pytest

from mq9.protocol.headers import header_dict
from mq9.testing.broker import InProcessBroker
from tests.features.federation.linked_sites import FederatedSite, Wire
from tests.registry.brokers_with_registry import open_site
from tests.routing.fleet import header_of, verdicts
from tests.routing.shop import NEED, Shop
from tests.support.nats_in_process import Listener
from tests.support.raw import header_block

REASON = "Größe fehlt"
ENCODED = "=?UTF-8?B?R3LDtsOfZSBmZWhsdA==?="


def settings_of(release: str) -> dict[str, str]:
    return {} if release == "0.9" else {"edition": release}


@pytest.fixture(params=["server", "cluster"])
def shop(request: pytest.FixtureRequest, release: str) -> Iterator[Shop]:
    with open_site(request.param, **settings_of(release)) as site:
        yield Shop(site)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["stopped", "unregistered", "excluded"])
@pytest.mark.parametrize(("release", "heir"), [("0.8", "ordering"), ("0.9", None)])
def test_agent_that_ran_beside_a_specialist(shop: Shop, how: str, heir: str | None) -> None:
    """SAME_JOB"""
    sent = shop.submit()
    shop.leave(how)
    assert (shop.route().get("agent"), shop.status(sent).get("moved_to")) == (heir, heir)


@pytest.mark.slow
@pytest.mark.parametrize(("release", "heir"), [("0.7", "new"), ("0.8", "new"), ("0.9", None)])
def test_version_with_a_new_name_and_description(shop: Shop, heir: str | None) -> None:
    """SAME_JOB"""
    shop.call("AGENT.UNREGISTER", name="ordering", release=True)
    sent = shop.submit()
    shop.leave("stopped")
    shop.add("new", "Voids orders")
    shop.check_tasks()
    assert (shop.route().get("agent"), shop.status(sent).get("moved_to")) == (heir, heir)


@pytest.mark.slow
@pytest.mark.parametrize("release", ["0.8", "0.9"])
def test_named_successor_counts_in_every_edition(shop: Shop) -> None:
    sent = shop.submit()
    shop.add("desk", "Helps with orders and everything else")
    shop.name_successor("desk")
    shop.check_tasks()
    assert (shop.route()["agent"], shop.status(sent)["moved_to"]) == ("desk", "desk")


@pytest.mark.slow
@pytest.mark.parametrize("release", ["0.8", "0.9"])
def test_patient_caller_waits_in_every_edition(shop: Shop) -> None:
    shop.leave("stopped")
    assert shop.call("AGENT.SEND", header_of(NEED, wait_for_offline=True))["agent"] == "old"


@pytest.mark.slow
@pytest.mark.parametrize(("release", "counts"), [("0.8", True), ("0.9", False)])
def test_imported_card_before_its_worker(shop: Shop, *, counts: bool) -> None:
    """SERVED_CARDS"""
    shop.site.register("card", description="Cancels orders", source_hash=7)
    assert (verdicts(shop.route()).get("card") in ("chosen", "equally_fit")) == counts


@pytest.mark.parametrize(
    ("release", "language", "version", "value", "name"),
    [
        ("0.9", "go", "1.47.0", REASON, "%C3%B6"),
        ("0.9", "python3", "2.15.0", REASON, "%C3%B6"),
        ("0.9", "python3", "2.14.0", ENCODED, "%C3%B6"),
        ("0.9", ".NET", "2.6.0", ENCODED, "%C3%B6"),
        ("0.9", "java", "2.26.4", ENCODED, "%C3%B6"),
        ("0.9", "", "", ENCODED, "%C3%B6"),
        ("0.8", "", "", REASON, "ö"),
        ("0.8", "go", "1.47.0", REASON, "ö"),
        ("0.8", ".NET", "2.6.0", REASON, "ö"),
        ("0.8", "python3", "2.9.0", ENCODED, "%C3%B6"),
        ("0.8", "java", "2.26.4", ENCODED, "%C3%B6"),
    ],
)
def test_stock_client_reads_a_converted_header(
    release: str, language: str, version: str, value: str, name: str
) -> None:
    """ASCII_HEADERS"""
    host = InProcessBroker(embedding="none", **settings_of(release))
    with closing(host), closing(Listener(host)) as listener:
        reader = listener.connect(lang=language, version=version)
        reader.subscribe("news")
        from_mqtt = header_block({"mqtt-qos": "1", "note": REASON, "ö": "x"})
        listener.connect().publish("news", b"x", header=from_mqtt)
        [message] = reader.take()
    assert header_dict(message.header) == {"mqtt-qos": "1", "note": value, name: "x"}


@pytest.mark.parametrize(("release", "order"), [("0.8", "aAbB"), ("0.9", "ABab")])
def test_order_of_critical_messages_from_a_peer(release: str, order: str) -> None:
    """CRITICAL_FIRST"""
    with (
        closing(FederatedSite("us", "eu", **settings_of(release))) as us,
        closing(FederatedSite("eu", "us")) as eu,
    ):
        eu.load("us may send orders")
        eu.create("orders")
        for text in "aAbB":
            priority = "critical" if text.isupper() else "normal"
            us.operator.send("orders@eu", text.encode(), priority=priority)
        us.loop.advance(0)
        Wire(us, eu).run(3)
        assert "".join(eu.payloads("orders")) == order
