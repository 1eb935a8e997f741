"""Connections to one server, and to a cluster in which most queues are on other brokers."""

import itertools
from base64 import b64decode
from functools import partial

import pytest
from pamqp.commands import Exchange, Queue
from pamqp.decode import field_table

from broker_node.access.rules.principal import Identity, Principal
from broker_node.commands.feeds import FeedFetch
from broker_node.dispatch.port import Port
from broker_node.mailbox.state.fetch_request import ALL_TIERS
from broker_node.protocols.amqp.errors import amqp_error
from broker_node.protocols.amqp.routing.client import Routing
from broker_node.protocols.amqp.routing.requests import RoutingExtension
from mq9.access.tenants import Names
from mq9.nats.frames import Publish
from mq9.protocol.headers import header_dict
from mq9.testing.broker import InProcessBroker
from tests.cluster.in_process_cluster import SLOTS, InProcessCluster

_numbers = itertools.count(1000)


def deaths_of(item):
    table = b64decode(header_dict(item.message.header)["amqp-headers"])
    return [
        (each["queue"], each["reason"], each["count"])
        for each in field_table(len(table).to_bytes(4) + table)[1]["x-death"]
    ]


class Connection:
    """Its methods return the reply code in place of an error."""

    def __init__(self, host, user, prefix):
        self.host, self.port = host, Port(host.broker, "amqp", next(_numbers))
        if user:
            self.port.log_in(Identity(Principal(user), "", ""), "127.0.0.1")
        self.routing = Routing(host.broker, self.port, Names(prefix))

    def call(self, start, *args, **fields):
        results = []
        start(*args, results.append, **fields)
        self.host.advance(0)
        (result,) = results
        return amqp_error(result).code if isinstance(result, Exception) else result

    def run(self, kind, **fields):
        method = kind()
        for name, value in fields.items():
            setattr(method, name, value)
        reply = self.call(self.routing.run, method)
        return reply if isinstance(reply, int) else tuple(value for _, value in reply)

    def declare(self, queue, **options):
        arguments = {
            name.replace("_", "-"): options.pop(name)
            for name in list(options)
            if name.startswith("x_")
        }
        return self.run(Queue.Declare, queue=queue, arguments=arguments, **options)

    def exchange(self, name, kind="fanout", **flags):
        return self.run(Exchange.Declare, exchange=name, exchange_type=kind, **flags)

    def bind(self, queue, exchange, key=""):
        return self.run(Queue.Bind, queue=queue, exchange=exchange, routing_key=key)

    def publish(self, exchange, key, payload=b"m", header=b""):
        return self.call(
            lambda done: self.routing.publish(
                exchange, key, [(Publish(b"", b"", header, payload), done)]
            )
        )

    def burst(self, messages):
        results = {}
        for index, (exchange, key) in enumerate(messages):
            self.routing.publish(
                exchange,
                key,
                [(Publish(b"", b"", b"", b"%d" % index), partial(results.__setitem__, index))],
            )
        self.host.advance(0)
        return [results[index] is True for index in range(len(messages))]

    def consume(self, queue, **flags):
        return self.call(self.routing.open, queue, consumes=True, **flags)

    def take(self, queue, outcome="done", limit=1000):
        source = self.call(self.routing.open, queue, consumes=False)
        reader = self.port.reader(source.address, source.group)
        items = self.call(reader.fetch, FeedFetch(tiers=ALL_TIERS, limit=limit))
        if items and outcome:
            assert (
                self.call(reader.report, [each.msg_id for each in items], outcome=outcome) is None
            )
        return items

    def bodies(self, queue):
        return [each.message.payload for each in self.take(queue)]

    def close(self):
        self.routing.close()
        self.port.close()
        self.host.advance(0)


class AmqpBrokers:
    """One broker in `directory`, or else a cluster of three, and their AMQP connections."""

    def __init__(self, directory, **settings):
        self.cluster = None if directory else InProcessCluster("abc", **settings)
        self.hosts = (
            [self.cluster[name] for name in "abc"]
            if self.cluster
            else [InProcessBroker(directory, **settings)]
        )
        self.advance = self.hosts[0].advance
        self.connections = []
        self._next = itertools.cycle(self.hosts)

    def connect(self, user="", prefix=""):
        """Each one to another broker."""
        self.connections.append(Connection(next(self._next), user, prefix))
        return self.connections[-1]

    def grant(self, *lines):
        for host in self.hosts:
            host.broker.access.load("\n".join(lines))

    def reopen(self):
        """A restart, or a merge of all shards."""
        if self.cluster:
            self.cluster.reshape({range(SLOTS): "c"})
        else:
            self.connections.clear()
            self.hosts[0].restart()

    def close(self):
        (self.cluster or self.hosts[0]).close()
        for extension in (host.broker.parts[RoutingExtension] for host in self.hosts):
            assert (extension.unrouted_bytes, extension.open_connections) == (0, set())


@pytest.hookimpl(wrapper=True)
def pytest_pyfunc_call(pyfuncitem):
    """The connections end before the check that the brokers hold nothing."""
    result = yield
    for connection in getattr(pyfuncitem.funcargs.get("world"), "connections", ()):
        connection.close()
    return result


@pytest.fixture(params=["server", pytest.param("cluster", marks=pytest.mark.slow)])
def world(request, tmp_path):
    world = (
        AmqpBrokers(tmp_path, embedding="none") if request.param == "server" else AmqpBrokers(None)
    )
    yield world
    world.close()


@pytest.fixture
def one(world):
    return world.connect()
