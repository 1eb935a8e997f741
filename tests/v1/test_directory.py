"""The public directory of one broker: pages, slow subscribers, failed page requests, and unsubscribing."""

import json
from collections.abc import Iterator
from typing import Any

import pytest

from broker_node.mailbox.listing import Listed, Page
from broker_node.v1.directory import PAGE
from mq9.errors import error
from mq9.testing.broker import InProcessBroker, InProcessClient
from tests.mailbox.hooked_client import HookedClient


@pytest.fixture
def broker() -> Iterator[InProcessBroker]:
    """A broker in this process without mailboxes."""
    broker = InProcessBroker()
    yield broker
    broker.close()


def make(broker: InProcessBroker, *names: str) -> list[str]:
    client = broker.client()
    for name in names:
        assert client.command("MAILBOX.CREATE", {"name": name, "public": True})["is_new"]
    return list(names)


def announced(client: InProcessClient) -> list[str]:
    """The mailboxes that the client got `created` events for since the last call."""
    events: list[dict[str, Any]] = [json.loads(payload) for _, _, payload in client.received]
    client.received.clear()
    assert {event["event"] for event in events} <= {"created"}
    return [event["mail_id"] for event in events]


def subscriber(broker: InProcessBroker) -> InProcessClient:
    client = broker.client()
    client.subscribe(b"PUBLIC.LIST")
    return client


def test_subscriber_gets_all_pages(broker: InProcessBroker) -> None:
    names = make(broker, *(f"pub.{number:04}" for number in range(2 * PAGE + 10)))
    client = subscriber(broker)
    assert sorted(announced(client)) == names
    broker.advance(5)
    assert announced(client) == []


def test_slow_subscriber_continues_where_it_stopped(broker: InProcessBroker) -> None:
    names = make(broker, *(f"pub.{number:04}" for number in range(2 * PAGE + 10)))
    client = HookedClient(broker)
    client.after = client.stall
    client.subscribe(b"PUBLIC.LIST")
    broker.advance(5)
    first = announced(client)
    assert len(first) == PAGE  # the page that was already requested
    client.after = lambda: None
    client.unstall()
    assert sorted(first + announced(client)) == names


def test_full_socket_gets_nothing_until_it_is_writable(broker: InProcessBroker) -> None:
    names = make(broker, "pub.a", "pub.b")
    client = broker.client()
    client.stall()
    client.subscribe(b"PUBLIC.LIST")
    broker.advance(5)
    assert announced(client) == []
    client.unstall()
    assert sorted(announced(client)) == names


def test_failed_page_request_is_retried(broker: InProcessBroker) -> None:
    names = make(broker, *(f"pub.{number:04}" for number in range(PAGE + 10)))
    directory = broker.broker.directory
    list_public, requests = directory.list_public, list[bytes]()

    def fail_every_other_time(page: Page, listed: Listed) -> None:
        requests.append(page.after)
        if len(requests) % 2:
            listed(error("UNAVAILABLE", reason="no leader"), [], b"")
        else:
            list_public(page, listed)

    directory.list_public = fail_every_other_time
    client = subscriber(broker)
    assert announced(client) == []
    broker.advance(5)
    assert sorted(announced(client)) == names
    assert [bool(after) for after in requests] == [False, False, True, True]


def test_unsubscribed_client_gets_no_more_events(broker: InProcessBroker) -> None:
    make(broker, "pub.a")
    former, current = broker.client(), subscriber(broker)
    sub = former.subscribe(b"PUBLIC.LIST")
    former.unsubscribe(sub)
    former.received.clear()
    make(broker, "pub.b")
    broker.advance(5)
    assert announced(former) == []
    assert announced(current) == ["pub.a", "pub.b"]
    assert len(broker.broker.directory.subscribers) == 1


def test_unsubscribe_during_a_page_ends_it(broker: InProcessBroker) -> None:
    make(broker, "pub.a", "pub.b", "pub.c")
    client = HookedClient(broker)
    client.after = lambda: broker.broker.unsubscribe(
        client, next(iter(broker.broker.directory.subscribers))
    )
    client.subscribe(b"PUBLIC.LIST")
    broker.advance(5)
    assert len(announced(client)) == 1


def test_immediate_pages_do_not_recurse(broker: InProcessBroker) -> None:
    """With one level of recursion for each page, a long list would exceed the limit of the interpreter."""
    pages = 2000

    def one_mailbox_per_page(page: Page, listed: Listed) -> None:
        number = int(page.after or b"0")
        next_page = b"%d" % (number + 1) if number + 1 < pages else b""
        listed(None, [{"mail_address": f"pub.{number:04}", "desc": "", "ttl": 0}], next_page)

    broker.broker.directory.list_public = one_mailbox_per_page
    assert announced(subscriber(broker)) == [f"pub.{number:04}" for number in range(pages)]
