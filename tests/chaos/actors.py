"""Clients of a server that may die. Each class has one task, records its requests, and continues after a lost
connection.

An actor lives longer than its connections: `on_connected` gives it a new one. All methods are callbacks; none
waits.
"""

import asyncio
import itertools
import json
import random
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from tests.chaos.connection import ClientConnection
from tests.chaos.history import (
    Ack,
    Delete,
    FirstFetch,
    History,
    KeyedSend,
    Register,
    Request,
    Send,
    body_of,
)

PRIORITIES: Final = ("critical", "urgent", "normal", "normal", "low")

RETRY_S: Final = 0.05  # pause after a rejected request

_labels = itertools.count(1)


class Actor:
    """The parts that all actors share: requests, their records, and retries of rejected requests."""

    def __init__(self, history: History, seed: int) -> None:
        self.history = history
        self.rng = random.Random(seed)
        self.label = next(_labels)  # makes the names of this actor unique
        self.connection: ClientConnection
        self.stopping = False
        self.on_progress: Callable[[], None] = _ignore
        self.on_rejected: Callable[[ClientConnection], None] = _ignore
        self.last_rejection = "never"

    def __repr__(self) -> str:
        """The state, for the message of a failed wait."""
        connection = self.connection
        state = "closed" if connection.closed.done() else f"waits for {connection.waiting}"
        return (
            f"{type(self).__name__} {self.label} on connection {connection.number}, {state},"
            f" last rejected {self.last_rejection}"
        )

    def on_connected(self, connection: ClientConnection) -> None:
        """The actor continues on a new connection."""
        self.connection = connection

    @property
    def idle(self) -> bool:
        """Whether the actor is stopping and has no work left."""
        return self.stopping

    def request(
        self,
        request: Request,
        command: str,
        payload: bytes,
        headers: dict[str, str],
        done: Callable[[Any], None],
    ) -> None:
        """Send and record a request. `done` gets the reply, or after a pause None if the server rejected the
        request. It does not run when the connection is lost."""

        def on_reply(payload: bytes | None) -> None:
            if payload is None:
                return
            reply = self.history.on_reply(reply_subject, payload)
            if reply is None:
                self.last_rejection = payload.decode()
                self.retry_later(done)
            else:
                done(reply)
            self.on_progress()

        reply_subject = self.connection.request(command, payload, headers, done=on_reply)
        self.history.on_request(reply_subject, request)

    def retry_later(self, done: Callable[[Any], None]) -> None:
        """After a rejection: run `done(None)` soon, if the actor still has the same connection."""
        connection = self.connection
        self.on_rejected(connection)

        def retry() -> None:
            if self.connection is connection and not connection.closed.done():
                done(None)
                self.on_progress()

        asyncio.get_running_loop().call_later(RETRY_S, retry)


class Sender(Actor):
    """Keeps `window` SENDs in flight, each with its own mq9-msg-id. It sends a message again with the same id
    when there was no reply, and sometimes also after a reply."""

    def __init__(
        self,
        history: History,
        seed: int,
        mailbox: str,
        *,
        window: int,
        delay_s: float = 0.0,
        count: int = 1 << 30,
    ) -> None:
        """`delay_s`: maximum mq9-delay of the messages. `count`: the actor stops after so many."""
        super().__init__(history, seed)
        self.mailbox = mailbox
        self.window = window
        self.delay_s = delay_s
        self.count = count
        self.created = 0
        self.in_flight: set[str] = set()
        self.to_resend: list[str] = []
        self.sent: list[str] = []

    def on_connected(self, connection: ClientConnection) -> None:
        super().on_connected(connection)
        self.to_resend += sorted(self.in_flight)
        self.in_flight.clear()
        self._fill()

    @property
    def idle(self) -> bool:
        return (
            (self.stopping or self.created >= self.count)
            and not self.to_resend
            and not self.in_flight
        )

    def _fill(self) -> None:
        while len(self.in_flight) < self.window:
            if self.to_resend:
                name = self.to_resend.pop()
            elif self.stopping or self.created >= self.count:
                return
            elif self.sent and self.rng.random() < 0.02:
                name = self.rng.choice(self.sent)
                if name in self.in_flight:
                    continue
            else:
                self.created += 1
                name = f"{self.mailbox}/{self.label}.{self.created}"
            self.in_flight.add(name)
            self._send(name)

    def _send(self, name: str) -> None:
        headers = {"mq9-msg-id": name, "mq9-priority": self.rng.choice(PRIORITIES)}
        if self.delay_s:
            headers["mq9-delay"] = f"{self.rng.uniform(0.05, self.delay_s):.3f}"

        def done(reply: Any) -> None:
            self.in_flight.discard(name)
            if reply is None:
                self.to_resend.append(name)
            elif not reply.get("duplicate"):
                self.sent.append(name)
            self._fill()

        self.request(
            Send(self.mailbox, name), f"MSG.SEND.{self.mailbox}", body_of(name), headers, done
        )


class Spreader(Actor):
    """Sends messages without options to several mailboxes, a few in each write, also while earlier ones have no reply. It sends a
    message again with the same id when there was no reply."""

    BURST: Final = 8
    PAUSE_S: Final = 0.04
    WINDOW: Final = 256

    def __init__(self, history: History, seed: int, mailboxes: tuple[str, ...]) -> None:
        super().__init__(history, seed)
        self.mailboxes = mailboxes
        self.created = 0
        self.in_flight: set[Send] = set()
        self.to_resend: list[Send] = []

    def on_connected(self, connection: ClientConnection) -> None:
        super().on_connected(connection)
        self.to_resend += sorted(self.in_flight)
        self.in_flight.clear()
        self._burst(connection)

    @property
    def idle(self) -> bool:
        return self.stopping and not self.to_resend and not self.in_flight

    def _burst(self, connection: ClientConnection) -> None:
        if self.connection is not connection or connection.closed.done() or self.idle:
            return
        sends, self.to_resend = self.to_resend, []
        while len(sends) < self.BURST and len(self.in_flight) < self.WINDOW and not self.stopping:
            self.created += 1
            mailbox = self.rng.choice(self.mailboxes)
            sends.append(Send(mailbox, f"{mailbox}/{self.label}.{self.created}"))
        for send in sends:
            self.in_flight.add(send)
            headers, done = {"mq9-msg-id": send.name}, partial(self._on_done, send)
            self.request(send, f"MSG.SEND.{send.mailbox}", body_of(send.name), headers, done)
        asyncio.get_running_loop().call_later(self.PAUSE_S, self._burst, connection)

    def _on_done(self, send: Send, reply: Any) -> None:
        self.in_flight.discard(send)
        if reply is None:
            self.to_resend.append(send)


class Consumer(Actor):
    """A member of a group: it fetches messages, and acknowledges them in one of the possible ways."""

    def __init__(
        self, history: History, seed: int, mailbox: str, group: str, *, limit: int = 100
    ) -> None:
        super().__init__(history, seed)
        self.mailbox = mailbox
        self.group = group
        self.limit = limit
        self.received = 0
        # messages that it received after the reply to their acknowledgement
        self.redelivered: list[str] = []
        # the last FETCH was empty and no other is in flight: this member has no lease
        self.is_drained = False

    def on_connected(self, connection: ClientConnection) -> None:
        super().on_connected(connection)
        self._fetch()

    @property
    def idle(self) -> bool:
        return self.stopping and self.is_drained

    def _fetch(self, _: Any = None) -> None:
        self.is_drained = False
        body = {
            "group_name": self.group,
            "deliver": "earliest",
            "encoding": "text",
            "config": {"num_msgs": self.rng.randint(1, self.limit), "max_wait_ms": 100},
        }
        acks_before = self.history.acks

        def on_reply(payload: bytes | None) -> None:
            if payload is not None:
                self._on_messages(json.loads(payload), acks_before)
                self.on_progress()

        self.connection.request(
            f"MSG.FETCH.{self.mailbox}", json.dumps(body).encode(), done=on_reply
        )

    def _on_messages(self, reply: Any, acks_before: int) -> None:
        """The reply must not contain messages that were acknowledged before the request."""
        if reply["error"]:
            self.last_rejection = reply["error"]
            self.history.rejections[reply["code"]] += 1
            self.retry_later(self._fetch)
            return
        ids = [message["msg_id"] for message in reply["messages"]]
        acked_at = self.history.acked_at[self.mailbox, self.group]
        self.redelivered += [
            f"{self.mailbox} {self.group}: {each}"
            for each in ids
            if acked_at.get(each, acks_before) < acks_before
        ]
        self.received += len(ids)
        self.is_drained = not ids
        if ids:
            self._ack(ids)
        elif not self.stopping:
            self._fetch()

    def _ack(self, ids: list[int]) -> None:
        choice = self.rng.random()
        body: dict[str, Any] = {"group_name": self.group}
        if choice < 0.7:
            acked = ids
            body["msg_id"] = ids[-1]
        elif choice < 0.85:
            middle = self.rng.randrange(len(ids))
            acked = ids[: middle + 1]
            body["msg_id"] = ids[middle]
        else:
            acked = self.rng.sample(ids, self.rng.randint(1, len(ids)))
            body |= {"mode": "single", "msg_ids": acked}
            if choice > 0.97:
                body["nack"] = True
                acked = []

        def done(reply: Any) -> None:
            if reply is not None:
                self.history.acked_at[self.mailbox, self.group].update(
                    dict.fromkeys(acked, self.history.acks)
                )
                self.history.acks += 1
            self._fetch()

        request = Ack(self.mailbox, self.group, tuple(acked))
        self.request(request, f"MSG.ACK.{self.mailbox}", json.dumps(body).encode(), {}, done)


class Member(Actor):
    """A member of a v1 queue group: the server pushes messages to it, and it acknowledges none."""

    def __init__(
        self, history: History, seed: int, mailbox: str, group: str, received: Counter[int]
    ) -> None:
        """`received` counts by id the messages that all members of the group received."""
        super().__init__(history, seed)
        self.mailbox = mailbox
        self.group = group
        self.received = received

    def on_connected(self, connection: ClientConnection) -> None:
        super().on_connected(connection)
        connection.subscribe(f"$mq9.AI.MAILBOX.MSG.{self.mailbox}.*", self.group, self._on_push)

    def _on_push(self, header: bytes, payload: bytes) -> None:
        self.received[int(header.partition(b"mq9-msg-id: ")[2].partition(b"\r\n")[0])] += 1
        self.on_progress()


class Editor(Actor):
    """Sends messages with a few mq9-keys, one after the other, and sometimes deletes one of its messages
    without a key."""

    def __init__(self, history: History, seed: int, mailbox: str, *, count: int = 1 << 30) -> None:
        super().__init__(history, seed)
        self.mailbox = mailbox
        self.count = count
        self.number = 0
        self.busy = False
        # acknowledged messages without a key that are not deleted: name -> id
        self.stored: dict[str, int] = {}

    def on_connected(self, connection: ClientConnection) -> None:
        super().on_connected(connection)
        self._next()

    @property
    def idle(self) -> bool:
        return (self.stopping or self.number >= self.count) and not self.busy

    def _next(self, _: Any = None) -> None:
        self.busy = False
        if self.stopping or self.number >= self.count:
            return
        self.busy = True
        self.number += 1
        if self.number % 4 == 0:
            self._send(f"plain{self.label}.{self.number}")
        elif self.number % 4 == 1 and self.stored:
            name = self.rng.choice(sorted(self.stored))
            msg_id = self.stored.pop(name)
            self.request(
                Delete(self.mailbox, name),
                f"MSG.DELETE.{self.mailbox}.{msg_id}",
                b"",
                {},
                self._next,
            )
        else:
            key = f"key{self.rng.randrange(5)}.{self.label}"
            request = KeyedSend(self.mailbox, key, self.number)
            body = body_of(f"{key}#{self.number}")
            self.request(request, f"MSG.SEND.{self.mailbox}", body, {"mq9-key": key}, self._next)

    def _send(self, name: str) -> None:
        def done(reply: Any) -> None:
            if reply is not None:
                self.stored[name] = reply["msg_id"]
            self._next()

        self.request(Send(self.mailbox, name), f"MSG.SEND.{self.mailbox}", body_of(name), {}, done)


class GroupCreator(Actor):
    """Sends ten messages, creates a group that begins at the newest one, and sends five more."""

    BEFORE = 10
    AFTER = 5

    def __init__(self, history: History, seed: int, mailbox: str, group: str) -> None:
        super().__init__(history, seed)
        self.mailbox = mailbox
        self.group = group
        self.step = 0

    def on_connected(self, connection: ClientConnection) -> None:
        super().on_connected(connection)
        self._request_step()

    @property
    def idle(self) -> bool:
        return self.step > self.BEFORE + self.AFTER

    def _request_step(self) -> None:
        """Send the request of the present step. The server accepts every one of them repeatedly."""
        if self.step == self.BEFORE:
            config = {"num_msgs": 1, "max_wait_ms": 0}
            body = {
                "group_name": self.group,
                "deliver": "latest",
                "encoding": "text",
                "config": config,
            }
            request: Request = FirstFetch(self.mailbox, self.group)
            self.request(
                request, f"MSG.FETCH.{self.mailbox}", json.dumps(body).encode(), {}, self._on_reply
            )
        elif not self.idle:
            name = f"first{self.label}.{self.step}"
            request = Send(self.mailbox, name)
            self.request(
                request,
                f"MSG.SEND.{self.mailbox}",
                body_of(name),
                {"mq9-msg-id": name},
                self._on_reply,
            )

    def _on_reply(self, reply: Any) -> None:
        self.step += 1
        self._request_step()


class Registrar(Actor):
    """Registers agents, and unregisters some of them."""

    def __init__(self, history: History, seed: int, *, count: int = 1 << 30) -> None:
        super().__init__(history, seed)
        self.count = count
        self.number = 0
        self.busy = False
        self.registered: list[str] = []

    def on_connected(self, connection: ClientConnection) -> None:
        super().on_connected(connection)
        self._next()

    @property
    def idle(self) -> bool:
        return (self.stopping or self.number >= self.count) and not self.busy

    def _next(self, _: Any = None) -> None:
        self.busy = False
        if self.stopping or self.number >= self.count:
            return
        self.busy = True
        self.number += 1
        if self.number % 3 == 0 and self.registered:
            agent = self.registered.pop(self.rng.randrange(len(self.registered)))
            self._send(agent, is_unregister=True)
        else:
            self._send(f"agent{self.label}.{self.number}", is_unregister=False)

    def _send(self, agent: str, *, is_unregister: bool) -> None:
        def done(reply: Any) -> None:
            if reply is not None and not is_unregister:
                self.registered.append(agent)
            self._next()

        command = "AGENT.UNREGISTER" if is_unregister else "AGENT.REGISTER"
        body = {"name": agent, "payload": f"counts to {self.number}"}
        self.request(Register(agent, is_unregister), command, json.dumps(body).encode(), {}, done)


def _ignore(*_: object) -> None:
    """The default of the two callbacks."""
