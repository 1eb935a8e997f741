"""`Port`, as a new protocol would use it: at the leader of the mailbox, and at another broker."""

import itertools
from collections.abc import Callable
from contextlib import closing
from functools import partial
from typing import Any

import msgspec
import pytest

from broker_node.access.rules.policy import ANONYMOUS
from broker_node.base.holdings import Scope
from broker_node.commands.feeds import FeedFetch
from broker_node.dispatch.port import MailboxReader, Port, Sent
from broker_node.mailbox.state.fetch_request import ALL_TIERS
from broker_node.protocols.jetstream.api.retained import Read, read_page, retain
from broker_node.pubsub.publisher import PublishOptions
from broker_node.pubsub.sublist import Subscription
from mq9.errors import Forbidden, Mq9Error
from mq9.nats.frames import Publish
from mq9.testing.broker import header_block
from tests.cluster.in_process_cluster import InProcessCluster
from tests.protocols.jetstream.clients import JsClient
from tests.support.holdings import held, parts_of

_numbers = itertools.count(1000)


class Info(msgspec.Struct):
    mail_address: str


class ClusterWithPorts(InProcessCluster):
    """A cluster in which broker b leads `box`. The ports are at the broker `at`."""

    has_interest = True

    def __init__(self, at: str) -> None:
        super().__init__("ab")
        self.broker = self[at].broker
        self.box = self.address_at("b").encode()
        assert (
            not self["b"].client().command("MAILBOX.CREATE", {"name": self.box.decode()})["error"]
        )
        self.port, self.other = self.new_port(), self.new_port()  # `other` may always do everything
        self.subjects: list[bytes] = []

    def new_port(self) -> Port:
        return Port(self.broker, "test", next(_numbers))

    def grant(self, *lines: str) -> None:
        self.broker.access.load("\n".join(lines))
        self.port.log_in(ANONYMOUS, "127.0.0.1")

    def results(self, begin: Callable[[Callable[[Any], None]], object]) -> list[Any]:
        """What `done` gets, also later. An error is its code."""
        results: list[Any] = []
        begin(
            lambda result: results.append(result.code if isinstance(result, Mq9Error) else result)
        )
        self.run()
        return results

    def send(self, port: Port, count: int, header: bytes = b"", reply: bytes = b"") -> list[Any]:
        return self.results(
            lambda done: port.send(self.box, [(Publish(b"", reply, header, b"x"), done)] * count)
        )

    def fetch(self, reader: MailboxReader, *, waits: bool = False) -> list[Any]:
        return self.results(
            partial(reader.fetch, FeedFetch(1, tiers=ALL_TIERS, limit=10, waits=waits))
        )

    def ids(self, reader: MailboxReader) -> list[int]:
        [messages] = self.fetch(reader)
        return [each.msg_id for each in messages]

    def subscribe(self, subject: bytes) -> Subscription | None:
        sub = Subscription(self.port, subject, b"", b"1")
        is_permitted = self.port.subscribe(sub, self)
        self.run()
        return sub if is_permitted else None

    def receive(
        self, sub: Subscription, subject: bytes, reply: bytes, header: bytes, payload: bytes
    ) -> None:
        self.subjects.append(subject)

    def publish(self, port: Port, subject: bytes, once_id: bytes = b"") -> list[Any]:
        return self.results(
            lambda done: port.publish(
                Publish(subject, b"", b"", b"x"), PublishOptions(done, once_id)
            )
        )


def at_each_broker(test: Callable[[ClusterWithPorts], None]) -> Callable[[str], None]:
    """Not a fixture, because the ports must be closed before tests/support/idle.py checks the brokers."""

    @pytest.mark.parametrize("at", ["b", "a"], ids=["at the leader", "elsewhere"])
    def run(at: str) -> None:
        with closing(ClusterWithPorts(at)) as site, closing(site.port), closing(site.other):
            test(site)

    return run


@at_each_broker
def test_send_gives_each_message_its_result(site: ClusterWithPorts) -> None:
    assert site.send(site.port, 1) == [Sent(1)]
    assert site.send(site.port, 3) == [Sent(2), Sent(3), Sent(4)]
    assert site.send(site.port, 2, header_block(msg_id="same")) == [
        Sent(5),
        Sent(5, duplicate=True),
    ]
    assert site.send(Port(site.broker, "test"), 2) == [Sent(6), Sent(7)]
    assert site.send(site.port, 2, reply=b"answers") == [Sent(8), Sent(9)]
    assert site.fetch(site.port.reader(site.box))[0][-1].message.reply == b"answers"
    assert site.send(site.port, 2, header_block(ttl="wrong")) == ["INVALID_HEADER"] * 2


@at_each_broker
def test_messages_are_leased_until_their_report(site: ClusterWithPorts) -> None:
    site.send(site.port, 3)
    reader, colleague = (
        site.port.reader(site.box, "workers"),
        site.other.reader(site.box, "workers"),
    )
    assert (site.ids(reader), site.ids(colleague)) == ([1, 2, 3], [])
    assert site.results(partial(reader.report, [1])) == [None]
    reader.release([2])
    assert site.ids(colleague) == [2]
    site.port.close()
    site.run()
    assert site.ids(colleague) == [3]
    assert site.results(colleague.remove_group) == [None]
    assert site.ids(colleague) == [1, 2, 3]


@at_each_broker
def test_fetch_waits_for_a_message_or_its_end(site: ClusterWithPorts) -> None:
    reader = site.port.reader(site.box, "workers")
    ended = site.fetch(reader, waits=True)
    reader.end_wait(1)
    site.run()
    assert ended == [[]]
    waiting = site.fetch(reader, waits=True)
    site.send(site.other, 1)
    assert [each.msg_id for each in waiting[0]] == [1]


@at_each_broker
def test_messages_return_if_the_grant_ends_during_the_wait(site: ClusterWithPorts) -> None:
    site.grant("anyone may receive >")
    waiting = site.fetch(site.port.reader(site.box, "workers"), waits=True)
    site.grant("anyone may send >")
    site.send(site.port, 1)
    assert waiting == ["FORBIDDEN"]
    assert site.ids(site.port.reader(site.box, "workers", is_own=True)) == [1]


@at_each_broker
def test_commands_give_values(site: ClusterWithPorts) -> None:
    port, info = site.port, b"MAILBOX.INFO." + site.box
    assert site.results(partial(port.call, info, {}, Info)) == [Info(site.box.decode())]
    assert site.results(partial(port.call, b"NO.SUCH", {}, Info)) == ["UNKNOWN_COMMAND"]
    assert port.check(info).argument == site.box
    replies = site.results(
        lambda done: port.relay(b"MSG.SEND." + site.box, b"", b"x", lambda _, reply: done(reply))
    )
    assert replies == [b'{"error":"","msg_id":1}']


@at_each_broker
def test_extension_submits_its_own_requests(site: ClusterWithPorts) -> None:
    site.grant("anyone may send other")
    assert site.results(partial(retain, site.port, Publish(b"door", b"", b"", b"open"), 0)) == [
        None
    ]
    [page] = site.results(partial(read_page, site.port, Read([b">"])))
    assert [(subject, payload) for subject, _, payload in page.messages] == [(b"door", b"open")]


@at_each_broker
def test_publication_reaches_subscribers_and_is_stored_once(site: ClusterWithPorts) -> None:
    stream = site.address_at("b", "$js.NEWS")
    name = stream.removeprefix("$js.")
    JsClient(site["b"]).request(
        f"$JS.API.STREAM.CREATE.{name}",
        {"name": name, "subjects": ["news"], "max_msgs": 2, "discard": "new"},
    )
    publisher, sub = Port(site["a"].broker, "test"), site.subscribe(b"news")
    assert sub is not None
    assert site.publish(publisher, b"news", b"id") + site.publish(publisher, b"news", b"id") == [
        None,
        None,
    ]
    site.port.unsubscribe(sub)
    assert site.publish(site.port, b"news") + site.publish(site.port, b"news") == [
        None,
        "LIMIT_EXCEEDED",
    ]
    assert site.subjects == [b"news"] * 2


@at_each_broker
def test_each_method_needs_its_grant(site: ClusterWithPorts) -> None:
    site.grant("anyone may subscribe news.>", "anyone never subscribe news.secret")
    port, reader = site.port, site.port.reader(site.box, "workers")
    assert site.send(port, 1) + site.send(port, 3) + site.fetch(reader) == ["FORBIDDEN"] * 5
    assert (
        site.results(partial(reader.report, [1])) + site.results(reader.remove_group)
        == ["FORBIDDEN"] * 2
    )
    assert site.results(partial(port.call, b"MAILBOX.INFO." + site.box, {}, Info)) == ["FORBIDDEN"]
    with pytest.raises(Forbidden):
        port.check(b"MSG.QUERY." + site.box)
    assert site.subscribe(b"other") is None
    assert site.subscribe(b"news.>") is not None
    with pytest.raises(Forbidden):
        site.publish(port, b"news.own")
    for subject in (b"other", b"news.secret", b"news.open"):
        site.publish(site.other, subject)
    assert site.subjects == [b"news.open"]
    assert site.ids(site.other.reader(site.box)) == []


@at_each_broker
def test_nothing_is_left_after_close(site: ClusterWithPorts) -> None:
    def holdings() -> dict[str, int]:
        site.advance(1)
        return held(
            parts_of(site["a"].broker, site["b"].broker, site.port),
            Scope.REQUESTS,
            Scope.CLIENTS,
            Scope.SOCKETS,
        )

    before, reader = holdings(), site.port.reader(site.box, "workers")
    site.send(site.port, 1)
    site.fetch(reader)
    site.fetch(reader, waits=True)
    site.subscribe(b"news")
    assert {"Port._expected", "Port._subscriptions", "Leases.groups_of"} <= holdings().keys()
    site.port.send(site.box, [(Publish(b"", b"", b"", b"x"), lambda _: None)] * 2)
    site.port.close()
    assert holdings().items() <= before.items()
    assert site.ids(site.other.reader(site.box, "workers")) == [1, 2, 3]
