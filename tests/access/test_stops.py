"""What counts as a removed user, when a stop ends, and what the operator may do and see."""

import json
import urllib.request

import pytest

from broker_node.access.control import Need
from broker_node.access.rules.grants import OPERATIONS
from broker_node.access.rules.identities import new_api_key
from broker_node.access.rules.policy import OPERATOR
from broker_node.access.rules.principal import Author
from broker_node.access.stops import Activity
from mq9.protocol.address import HIDDEN
from mq9.testing.work import ITERATION_CALLS_MAX, WorkCounter
from tests.support.later import BrokersWithUsers, open_scene

THING = Activity("thing")
NEEDS = (Need("send", b"box"),)


@pytest.fixture
def scene():
    with open_scene("server") as scene:
        scene.grant("eve may send box")
        yield scene


def test_stop_ends_when_a_never_line_expires(
    scene: BrokersWithUsers, caplog: pytest.LogCaptureFixture
) -> None:
    """The clock of the test shows 08:00."""
    author, stops, resumed = (
        scene.client().access.author,
        scene.host.broker.partition.mailboxes.stops,
        [],
    )
    scene.grant("eve may send box", "eve never send box until=2027-01-15T08:01")
    assert not stops.permits(THING, b"box", "one", author, NEEDS, lambda: resumed.append("one"))
    assert f"thing 'one' has stopped: 'eve may not send {HIDDEN}'" in caplog.text
    scene.host.advance(59)
    assert (resumed, len(stops)) == ([], 1)
    scene.host.advance(2)
    assert (resumed, len(stops)) == (["one"], 0)


@pytest.mark.slow
def test_many_stops_end_in_slices_or_with_their_mailbox(scene: BrokersWithUsers) -> None:
    author, stops, resumed = (
        scene.client().access.author,
        scene.host.broker.partition.mailboxes.stops,
        [],
    )
    scene.grant()
    boss = scene.client("boss")
    boss.command("MAILBOX.CREATE", {"name": "removed"})
    stops.permits(THING, b"removed", "", author, NEEDS, lambda: resumed.append("removed"))
    expected = [{"kind": "thing", "name": "", "user": "eve", "reason": "eve may not send box"}]
    assert boss.command("MAILBOX.INFO.removed")["stopped"] == expected
    boss.command("MAILBOX.REMOVE.removed")
    for number in range(5000):
        stops.permits(THING, b"box", str(number), author, NEEDS, lambda: resumed.append("box"))
    with WorkCounter(scene.host.loop) as work:
        scene.grant("eve may send box")
    assert (resumed, len(stops)) == (["box"] * 5000, 0)
    assert work.most <= ITERATION_CALLS_MAX < work.total


def test_removed_user_differs_from_other_authors(scene: BrokersWithUsers) -> None:
    access, eve = scene.host.broker.access, scene.client().access.author
    of_earlier_release, anonymous = (
        Author(name, frozenset(), eve.address) for name in ("eve", "anonymous")
    )
    scene.grant("anyone may send box", has_eve=False)
    assert [
        access.refusal(each, NEEDS) is None for each in (eve, of_earlier_release, anonymous)
    ] == [False, False, True]
    access.load("anyone may send box")  # the last user is gone
    assert (
        access.refusal(eve, [Need("send", b"box", is_owner=True)]).reason
        == "the user eve was removed"
    )


def test_no_line_applies_to_the_operator(scene: BrokersWithUsers) -> None:
    places = (">", "$js.S", "$KV.b.key", "$O.b.C.x", "$JS.EVENT.>", "$access")
    scene.grant(*(f"anyone never {', '.join(OPERATIONS)} {where}" for where in places))
    author = scene.host.broker.access.access_of(OPERATOR, "192.0.2.1").author
    needs = [
        Need(operation, where.encode(), is_unconditional=True)
        for operation in OPERATIONS
        for where in places
    ]
    assert scene.host.broker.access.refusal(author, needs) is None


@pytest.mark.slow
def test_monitoring_leads_the_operator_to_the_reason(start_server, tmp_path) -> None:
    key, user = new_api_key("eve")
    document = f"{user}\neve may manage $js.PAY\neve may subscribe salaries\n"
    (tmp_path / "access").write_text(document)
    server = start_server(access_file=str(tmp_path / "access"), token="t" * 20, monitor_port=0)
    eve, operator = server.raw(auth_token=key), server.raw(auth_token="t" * 20)
    assert "error" not in eve.call(b"$JS.API.STREAM.CREATE.PAY", {"subjects": ["salaries"]})
    change = {"document": document + "eve never subscribe salaries\n", "previous": document}
    assert not operator.call(b"$mq9.AI.ACCESS.SET", change)["error"]
    assert operator.call(b"$JS.API.STREAM.INFO.PAY", {})["stopped"]
    with urllib.request.urlopen(f"{server.monitor_url}/metrics") as page:  # noqa: S310  # a local broker
        assert b"mq9_stopped 1" in page.read()
    with urllib.request.urlopen(f"{server.monitor_url}/backlogz") as page:  # noqa: S310  # the same
        [stop] = json.load(page)["brokers"][0]["stopped"]
    assert (stop["kind"], stop["reason"]) == ("stream", "its user may not subscribe")
    [stop] = operator.call(f"$mq9.AI.MAILBOX.INFO.$mailboxes.{stop['id']}".encode(), {})["stopped"]
    assert stop["reason"] == "eve may not subscribe salaries"
