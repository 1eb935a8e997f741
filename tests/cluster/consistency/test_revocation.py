"""A broker without a lease may have missed a revocation, so its gate admits nothing to a leader."""

import json
from collections.abc import Iterator
from contextlib import closing
from typing import Final

import pytest

from broker_node.access.rules.identities import new_api_key
from tests.cluster.in_process_cluster import InProcessCluster
from tests.support.nats_in_process import Listener, NatsClient

KEY, USER = new_api_key("ann")
GRANTED: Final = f"{USER}\nann may send, receive >\n"


@pytest.fixture
def cluster() -> Iterator[InProcessCluster]:
    with closing(InProcessCluster("ab")) as brokers:
        for name in "ab":
            brokers[name].router.load_access(GRANTED)
            brokers[name].client().command("MAILBOX.CREATE", {"name": brokers.address_at(name)})
        yield brokers


@pytest.fixture
def ann(cluster: InProcessCluster) -> Iterator[NatsClient]:
    with closing(Listener(cluster["a"])) as listener:
        yield listener.connect(KEY)


def send(client: NatsClient, box: str, times: int = 1) -> None:
    client.publish(f"$mq9.AI.MSG.SEND.{box}", b"x", client.inbox, times=times)


def codes(client: NatsClient) -> list[str]:
    return [json.loads(each.payload).get("code", "") for each in client.take()]


def reconnect(cluster: InProcessCluster, document: str) -> None:
    """Broker a gets the view, and then its lease."""
    cluster.advance(1)
    cluster["a"].router.load_access(document)
    cluster["a"].lease = True
    cluster.advance(1)


@pytest.mark.parametrize("document", [USER, ""], ids=["grant", "user"])
@pytest.mark.parametrize("times", [1, 20])
@pytest.mark.parametrize("leader", "ab")
def test_missed_revocation_stores_nothing(
    cluster: InProcessCluster, ann: NatsClient, leader: str, times: int, document: str
) -> None:
    box = cluster.address_at(leader)
    send(ann, box)
    assert codes(ann) == [""]
    cluster["a"].lease = False
    send(ann, box, times)
    reconnect(cluster, document)
    assert cluster["b"].client().command(f"MAILBOX.INFO.{box}")["messages"] == 1
    assert codes(ann) == (["UNAVAILABLE"] * times if document else [])


@pytest.mark.parametrize("verb", ["FETCH", "QUERY"])
@pytest.mark.parametrize("leader", "ab")
def test_missed_revocation_shows_nothing(
    cluster: InProcessCluster, ann: NatsClient, leader: str, verb: str
) -> None:
    box = cluster.address_at(leader)
    cluster["b"].client().send(box, b"secret")
    cluster["a"].lease = False
    ann.publish(f"$mq9.AI.MSG.{verb}.{box}", {"deliver": "earliest"}, ann.inbox)
    reconnect(cluster, USER)
    assert codes(ann) == ["FORBIDDEN" if verb == "FETCH" else "UNAVAILABLE"]


def test_requests_continue_if_the_acl_is_the_same(
    cluster: InProcessCluster, ann: NatsClient
) -> None:
    cluster["a"].lease = False
    send(ann, cluster.address_at("b"), 3)
    reconnect(cluster, GRANTED)
    assert codes(ann) == [""] * 3


def test_timely_change_rejects_no_waiting_request(
    cluster: InProcessCluster, ann: NatsClient
) -> None:
    box = cluster.address_at("b")
    cluster.remove_leader(cluster.slot(box))
    send(ann, box)
    cluster["a"].router.load_access(f"{GRANTED}bob may send >\n")
    cluster.elect(cluster.slot(box), "b")
    cluster.advance(1)
    assert codes(ann) == [""]


def test_forwarding_needs_no_lease_without_an_acl(cluster: InProcessCluster) -> None:
    cluster["a"].router.load_access(None)
    cluster["a"].lease = False
    assert cluster["a"].client().send(cluster.address_at("b"), b"x")["msg_id"] == 1
