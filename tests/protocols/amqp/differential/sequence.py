"""One random sequence. Its result has a line for each step, with all that the client has seen.

It avoids the intended differences in docs/connect/amqp.md: a queue has one active consumer, and only a queue with arguments
gets messages with their own expiration.
"""

import random
from collections import Counter
from dataclasses import dataclass, field
from typing import Any

from pamqp.commands import Basic, Channel, Confirm, Exchange, Queue, Tx

from tests.protocols.amqp.differential.peers import OBSERVER, Peer
from tests.protocols.amqp.simulated import Message, publication

STEPS = 40
CHANNELS = [1, 2]
KEYS = ("a", "b", "a.b")
PATTERNS = (*KEYS, "#", "*", "a.*", "#.b")
HEADERS: tuple[dict[str, Any], ...] = (
    {},
    {"n": 1},
    {"n": 1, "t": "x"},
    {"n": 300, "t": "x"},
    {"t": "y", "x-y": 1},
)
MATCHES: tuple[dict[str, Any], ...] = (
    {},
    {"x-match": "any"},
    {"x-match": "all"},
    {"x-match": "any-with-x"},
)
# in the lines of steps that can return messages
RETURNS = ("requeue", "close", "reopen", "Recover", "Commit")
ENDS = ("Cancel", "close", "reopen")  # the same for consumers
LIMITS = {"x-max-length", "x-max-length-bytes", "x-message-ttl"}
ROUTING = (
    "bind",
    "bind_exchange",
    "unbind",
    "declare",
    "declare_exchange",
    "delete",
    "delete_exchange",
)
WEIGHTS = {
    "publish": 16,
    "settle": 7,
    "get": 3,
    "consume": 3,
    "cancel": 1,
    "bind": 3,
    "bind_exchange": 1.5,
    "unbind": 0.7,
    "commit": 3,
    "declare": 1,
    "declare_exchange": 0.7,
    "purge": 0.3,
    "delete": 0.4,
    "delete_exchange": 0.3,
    "close": 0.5,
    "recover": 0.3,
}


@dataclass
class State:
    """Of one channel."""

    mode: str
    held: list[tuple[str, bytes, int]] = field(default_factory=list)  # queue, body and tag
    settled: list[tuple[str, bytes, int]] = field(default_factory=list)  # in the open transaction
    # by tag: its queue, and whether it acknowledges
    consumers: dict[str, tuple[str, bool]] = field(default_factory=dict)
    has_publications: bool = False  # in the open transaction
    has_nacks: bool = False  # the same
    cancelled: set[str] = field(default_factory=set)


class Sequence:
    def __init__(self, peer: Peer, seed: int) -> None:
        self.peer, self.random, self.prefix = peer, random.Random(seed), f"s{seed}."
        self.queues, self.exchanges = (
            [f"{self.prefix}{kind}{number}" for number in range(3)] for kind in "qx"
        )
        self.has_expirations = self.random.random() < 0.3
        self.arguments: dict[str, dict[str, Any]] = {}
        for queue in self.queues:
            self.arguments[queue] = self._arguments(queue)
        self.kinds = {
            each: self.random.choice(("direct", "fanout", "topic", "headers"))
            for each in self.exchanges
        }
        self.bindings: list[Any] = []  # the methods that remove them
        self.states: dict[int, State] = {}
        self.existing: list[str] = []
        self.counts: dict[str, tuple[int, int]] = {}  # messages and consumers, by queue
        self.number = 0
        self.lines: list[str] = []

    def _arguments(self, queue: str) -> dict[str, Any]:
        """Dead letters only go to later queues, so that they make no circle."""
        choose, later = self.random.choice, self.queues[self.queues.index(queue) + 1 :]
        limit = choose(
            (
                {},
                {},
                {"x-max-length": choose((1, 2, 3))},
                {"x-max-length-bytes": choose((4, 9))},
                {"x-message-ttl": 0},
            )
        )
        arguments = limit or (
            {"x-max-length": 1000} if self.has_expirations else choose(({}, {"x-max-priority": 9}))
        )
        if (
            "x-max-length" in arguments
            and self.random.random() < 0.6
            and not self._gets_letters(queue)
        ):
            arguments["x-overflow"] = "reject-publish"
        if later and self.random.random() < 0.5 and not self.has_expirations:
            arguments |= {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": later[0]}
        return arguments | (
            {"x-single-active-consumer": True} if self.random.random() < 0.25 else {}
        )

    def _gets_letters(self, queue: str) -> bool:
        """In mq9, they wait while it is full."""
        return any(
            each.get("x-dead-letter-routing-key") == queue for each in self.arguments.values()
        )

    def run(self) -> list[str]:
        for channel in CHANNELS:
            self.peer.call(channel, Channel.Open())
            self._begin(channel)
        for queue in self.queues:
            self._step(1, self.declare(1, queue))
        for exchange in self.exchanges:
            self._step(1, self.declare_exchange(1, exchange))
        for name in ["bind"] * 4 + self.random.choices(
            list(WEIGHTS), list(WEIGHTS.values()), k=STEPS
        ):
            channel = self.random.choice(CHANNELS)
            if name in ROUTING and any(state.has_publications for state in self.states.values()):
                continue  # RabbitMQ routes them before the commit
            unsure = (
                RETURNS * self._is_crowded()
                + ENDS * self._has_standby()
                + ("Commit",) * self._has_race(channel)
            )
            length = len(self.lines)
            self._step(channel, getattr(self, name)(channel))
            if any(word in line for line in self.lines[length:] for word in unsure):
                del self.lines[length:]
                break
        for queue in self.queues:
            self.peer.call(OBSERVER, Queue.Delete(queue=queue))
        for exchange in self.exchanges:
            self.peer.call(OBSERVER, Exchange.Delete(exchange=exchange))
        return [line.replace(self.prefix, "") for line in self.lines]

    def _is_crowded(self) -> bool:
        """Whether RabbitMQ could drop a returned message, although its consumer then has capacity for it."""
        held = Counter(
            each[0] for state in self.states.values() for each in (*state.held, *state.settled)
        )
        limited = {
            each
            for each in held
            if any(name.startswith("x-max-length") for name in self.arguments[each])
        }
        return any(
            each in limited and consumers and held[each] + count > 1
            for each, (count, consumers) in self.counts.items()
        )

    def _has_standby(self) -> bool:
        """RabbitMQ 3.10 gives the next single active consumer nothing until another message arrives."""
        return any(
            consumers > 1 and (count or self._gets_letters(each))
            for each, (count, consumers) in self.counts.items()
        )

    def _has_race(self, channel: int) -> bool:
        """Whether the result of a commit depends on the order of its publications and its acknowledgements."""
        state = self.states[channel]
        has_limit = any(LIMITS & self.arguments[each[0]].keys() for each in state.settled)
        return state.has_publications and (state.has_nacks or has_limit)

    def _begin(self, channel: int) -> None:
        state = self.states[channel] = State(
            self.random.choice(("plain", "confirms", "confirms", "transactions"))
        )
        if state.mode != "plain":
            self.peer.call(channel, Confirm.Select() if state.mode == "confirms" else Tx.Select())

    def _step(self, channel: int, action: str | None) -> None:
        while action is not None:
            counts = self.peer.rest(self.existing, CHANNELS)
            self.existing, self.counts = list(counts), counts
            closed = [
                each
                for each in CHANNELS
                if any(isinstance(item, Channel.Close) for item in self.peer.arrived[each])
            ]
            # The server returns the messages of a closed channel at any moment. So the next line has what the others get.
            seen = {
                each: self._seen(each) if each in (closed or CHANNELS) else [] for each in CHANNELS
            }
            if closed:
                counts = {}
            self.lines.append(f"{channel} {self.states[channel].mode}: {action} -> {seen} {counts}")
            for each in closed:
                self.peer.reopen(each)
                self._begin(each)
            action = "reopen" if closed else None

    def _seen(self, channel: int) -> list[str]:
        """Sorted by queue and kind, because only the order of each of them is defined."""
        state, events = self.states[channel], []
        for item in self.peer.arrived[channel]:
            if isinstance(item, Message) and item.method.name == "Basic.Deliver":
                queue, acknowledges = state.consumers[item.method.consumer_tag]
                events.append(
                    (item.method.consumer_tag, self._hold(state, queue, item, acknowledges))
                )
            elif isinstance(item, Message):
                events.append(("returned", item.body.decode()))
            elif isinstance(item, Basic.Cancel):
                state.cancelled.add(item.consumer_tag)
                events.append(("cancelled " + item.consumer_tag, ""))
            else:
                events.append((item.name, str(getattr(item, "reply_code", ""))))
        self.peer.arrived[channel].clear()
        return [" ".join(each).strip() for each in sorted(events, key=lambda event: event[0])]

    def _hold(self, state: State, queue: str, item: Message, acknowledges: bool) -> str:
        method, headers = item.method, dict(item.properties.headers or {})
        if acknowledges:
            state.held.append((queue, item.body, method.delivery_tag))
            state.held.sort(key=lambda each: each[:2])
        deaths = [
            (each["queue"], each["reason"], each["count"], each["routing-keys"])
            for each in headers.pop("x-death", ())
        ]
        headers = {
            name: value for name, value in sorted(headers.items()) if not name.startswith("mq9-")
        }
        return f"{item.body.decode()} {method.exchange}/{method.routing_key} {method.redelivered} {headers} {deaths}"

    def _call(self, channel: int, method: Any) -> str:
        reply = self.peer.call(channel, method)
        fields = {name: value for name, value in method if value and name != "ticket"}
        return f"{method.name}{fields}: {'' if isinstance(reply, Channel.Close) else [value for _, value in reply]}"

    # --- The steps. None: it is not possible now ----------------------------------------------------------------------

    def declare(self, channel: int, queue: str = "") -> str:
        arguments = self.arguments[queue := queue or self.random.choice(self.queues)]
        if queue in self.existing and self.random.random() < 0.3:
            arguments = arguments | {"x-expires": 3_600_000}
        self.existing = sorted({*self.existing, queue})
        return self._call(channel, Queue.Declare(queue=queue, arguments=arguments))

    def declare_exchange(self, channel: int, exchange: str = "") -> str:
        exchange = exchange or self.random.choice(self.exchanges)
        arguments: Any = (
            {"alternate-exchange": self.exchanges[2]} if exchange == self.exchanges[0] else {}
        )
        return self._call(
            channel,
            Exchange.Declare(
                exchange=exchange, exchange_type=self.kinds[exchange], arguments=arguments
            ),
        )

    def _condition(self) -> tuple[str, str, dict[str, Any]]:
        exchange = self.random.choice(self.exchanges)
        if self.kinds[exchange] == "headers":
            return exchange, "", self.random.choice(HEADERS) | self.random.choice(MATCHES)
        return (
            exchange,
            self.random.choice(PATTERNS if self.kinds[exchange] == "topic" else KEYS),
            {},
        )

    def bind(self, channel: int) -> str:
        queue, (exchange, key, arguments) = self.random.choice(self.queues), self._condition()
        self.bindings.append(Queue.Unbind(0, queue, exchange, key, arguments))
        return self._call(channel, Queue.Bind(0, queue, exchange, key, arguments=arguments))

    def bind_exchange(self, channel: int) -> str:
        destination, (exchange, key, arguments) = (
            self.random.choice(self.exchanges),
            self._condition(),
        )
        self.bindings.append(Exchange.Unbind(0, destination, exchange, key, arguments=arguments))
        return self._call(
            channel, Exchange.Bind(0, destination, exchange, key, arguments=arguments)
        )

    def unbind(self, channel: int) -> str:
        return self._call(channel, self.random.choice(self.bindings))

    def publish(self, channel: int) -> str | None:
        choose, exchange = self.random.choice, self.random.choice(("", *self.exchanges))
        if (
            self.states[channel].mode == "transactions"
            and exchange
            and exchange not in self._exchanges()
        ):
            return None  # mq9 reports it at the commit
        keys = KEYS if exchange else self.queues
        headers = choose(HEADERS) | choose(
            ({}, {}, {}, {}, {"CC": [choose(keys)]}, {"BCC": [choose(keys)]})
        )
        is_alone = self.states[channel].mode != "transactions"  # a commit is a burst
        properties = {
            "headers": headers or None,
            "priority": choose((None, None, 5, 9)) if is_alone else None,
        }
        if self.has_expirations and is_alone and self.random.random() < 0.3:
            properties["expiration"] = "0"
        self.number += 1
        self.states[channel].has_publications = not is_alone
        key, body, mandatory = choose(keys), b"m%03d" % self.number, self.random.random() < 0.5
        self.peer.send(
            channel, *publication(key, body, exchange, mandatory=mandatory, **properties)
        )
        return f"publish {body.decode()} {exchange}/{key} {mandatory=} {properties}"

    def _exchanges(self) -> set[str]:
        """Those that no step has tried to delete."""
        return {
            each
            for each in self.exchanges
            if not any("Exchange.Delete" in line and each in line for line in self.lines)
        }

    def consume(self, channel: int) -> str | None:
        queue, state = self.random.choice(self.queues), self.states[channel]
        active = [
            each
            for other in self.states.values()
            for tag, each in other.consumers.items()
            if tag not in other.cancelled
        ]
        if queue in dict(active) and "x-single-active-consumer" not in self.arguments[queue]:
            return None
        self.number += 1
        tag, acknowledges, prefetch = (
            f"c{self.number}",
            self.random.random() < 0.75,
            self.random.choice((0, 1, 2)),
        )
        state.consumers[tag] = queue, acknowledges
        self.peer.call(channel, Basic.Qos(0, prefetch))
        return f"{prefetch=} " + self._call(
            channel, Basic.Consume(0, queue, tag, no_ack=not acknowledges)
        )

    def cancel(self, channel: int) -> str | None:
        state = self.states[channel]
        if not (tags := [each for each in state.consumers if each not in state.cancelled]):
            return None
        state.cancelled.add(tag := self.random.choice(tags))
        return self._call(channel, Basic.Cancel(tag))

    def get(self, channel: int) -> str:
        queue, acknowledges = self.random.choice(self.queues), self.random.random() < 0.7
        reply = self.peer.call(channel, Basic.Get(0, queue, no_ack=not acknowledges))
        if not isinstance(reply, Message):
            return f"get {queue}: {reply.name}"
        left = "" if self.has_expirations else reply.method.message_count
        return f"get {queue}: {self._hold(self.states[channel], queue, reply, acknowledges)} {left}"

    def settle(self, channel: int) -> str | None:
        state = self.states[channel]
        if not state.held:
            return None
        are_all, kind = (
            self.random.random() < 0.2,
            self.random.choice(("ack", "ack", "requeue", "reject")),
        )
        settled = (
            list(state.held) if are_all and kind == "ack" else [self.random.choice(state.held)]
        )
        state.held, tag = (
            [each for each in state.held if each not in settled],
            0 if len(settled) > 1 else settled[0][2],
        )
        state.settled += settled
        state.has_nacks |= kind != "ack"
        self.peer.send(
            channel,
            Basic.Ack(tag, not tag)
            if kind == "ack"
            else Basic.Nack(tag, requeue=kind == "requeue"),
        )
        return f"{kind} {[each[:2] for each in settled]}"

    def commit(self, channel: int) -> str | None:
        state = self.states[channel]
        if state.mode != "transactions":
            return None
        state.has_publications = state.has_nacks = False
        is_commit, settled, state.settled = self.random.random() < 0.8, state.settled, []
        state.held = sorted(state.held + ([] if is_commit else settled), key=lambda each: each[:2])
        return self._call(channel, Tx.Commit() if is_commit else Tx.Rollback())

    def recover(self, channel: int) -> str:
        self.states[channel].held.clear()
        return self._call(channel, Basic.Recover(requeue=True))

    def purge(self, channel: int) -> str:
        return self._call(channel, Queue.Purge(queue=self.random.choice(self.queues)))

    def delete(self, channel: int) -> str:
        return self._call(
            channel,
            Queue.Delete(
                queue=self.random.choice(self.queues), if_empty=self.random.random() < 0.3
            ),
        )

    def delete_exchange(self, channel: int) -> str:
        return self._call(channel, Exchange.Delete(exchange=self.random.choice(self.exchanges)))

    def close(self, channel: int) -> str:
        self.peer.call(channel, Channel.Close(200, "", 0, 0))
        self.peer.arrived[channel].clear()
        self.peer.call(channel, Channel.Open())
        self._begin(channel)
        return "close"
