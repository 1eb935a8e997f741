"""Load on a cluster whose brokers may fail at any moment, and the result for each broker and for all.

    load = Load(cluster, mailboxes=("a", "b"), groups=("readers",))
    await load.begin()                        # creates the mailboxes and connects every actor to some broker
    await load.acknowledged(1000)
    cluster.kill("b1")
    await load.acknowledged(1000)
    await load.finish()                       # after the faults: the actors finish their work
    (await load.check()).check()

When an actor loses its connection, receives nothing for too long, or gets an error, it connects to another
broker, like a client with a list of addresses. There it repeats the requests without a reply; a SEND keeps
its mq9-msg-id.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any, Final

from tests.chaos.actors import Actor, Consumer, Registrar, Sender, Spreader
from tests.chaos.connection import ClientConnection
from tests.chaos.history import History, Send, compare, groups_that_miss_messages
from tests.chaos.readback import LEASE_S, read_back, read_expired_leases, resend, sample_sends
from tests.chaos.result import Result, report
from tests.chaos.scenario import PATIENCE_S, Scenario
from tests.cluster.processes import Cluster
from tests.support.raw import RawClient
from tests.support.real_time import pause_for
from tests.support.server import ServerProcess

DIAL_S: Final = 2.0
SILENCE_S: Final = 6.0  # a broker replies within 5 s, at least with an error
LOOK_S: Final = 0.25
# DELIVERY_LOST: the broker delivers the message again
RETRYABLE: Final = {"UNAVAILABLE", "DELIVERY_LOST"}


class Load(Scenario):
    """A scenario with a whole cluster. `agents`: one actor registers and unregisters agents."""

    def __init__(
        self,
        cluster: Cluster,
        *,
        mailboxes: Iterable[str] = ("work.a", "work.b", "work.c", "work.d"),
        groups: Iterable[str] = ("builders",),
        window: int = 8,
        seed: int = 1,
        agents: bool = True,
    ) -> None:
        first = next(iter(cluster.brokers.values()))
        super().__init__(first, History())
        self.cluster = cluster
        self.rng = random.Random(seed)
        self.mailboxes = tuple(mailboxes)
        self.groups = [(mailbox, group) for mailbox in self.mailboxes for group in groups]
        self.broker_of: dict[int, str] = {}  # connection -> broker
        self._tasks: dict[Actor, asyncio.Task[None]] = {}
        self._ended = False
        for number, mailbox in enumerate(self.mailboxes):
            self.add(Sender(self.history, seed + number, mailbox, window=window))
            self.add(Sender(self.history, seed + 50 + number, mailbox, window=1))
        if len(self.mailboxes) > 1:
            self.add(Spreader(self.history, seed + 300, self.mailboxes))
        for number, (mailbox, group) in enumerate(self.groups):
            self.add(Consumer(self.history, seed + 100 + number, mailbox, group))
        if agents:
            self.add(Registrar(self.history, seed + 200))

    # --- Connections ----------------------------------------------------------------------------------------------

    async def begin(self) -> None:
        """Create the mailboxes and start all actors."""
        await asyncio.to_thread(self._create)
        for actor in self.actors:
            actor.on_rejected = ClientConnection.abort
            task = self._tasks[actor] = asyncio.ensure_future(self._live(actor))
            task.add_done_callback(lambda _: self._progress.set())

    def _create(self) -> None:
        for mailbox in self.mailboxes:
            with self._raw() as client:
                answer = client.call(b"$mq9.AI.MAILBOX.CREATE", {"name": mailbox, "exist_ok": True})
                assert not answer["error"], answer

    def _raw(self, broker: ServerProcess | None = None) -> RawClient:
        broker = broker or self.rng.choice(self.cluster.running)
        client = RawClient(broker.host, broker.port, timeout_s=LEASE_S + 10)
        client.connect()
        return client

    async def _live(self, actor: Actor) -> None:
        """Give the actor one connection after the other, until the load ends."""
        while not self._ended:
            name = self.rng.choice(self.cluster.names)
            broker = self.cluster.brokers[name]
            try:
                connection = await ClientConnection.dial(
                    broker.port, host=broker.host, timeout_s=DIAL_S
                )
            except OSError, TimeoutError:
                await pause(LOOK_S)
                continue
            self.broker_of[connection.number] = name
            actor.on_connected(connection)
            self._progress.set()  # a stopping actor may have no request left
            await self._watch(connection)

    async def _watch(self, connection: ClientConnection) -> None:
        """Return when the connection is closed. Close it when the broker sends nothing for too long."""
        loop = asyncio.get_running_loop()
        while not connection.closed.done():
            await asyncio.wait([connection.closed], timeout=LOOK_S)
            silent_s = loop.time() - connection.last_received_s
            if self._ended:
                connection.close()
                await asyncio.wait([connection.closed], timeout=DIAL_S)
                connection.abort()
                return
            if silent_s > SILENCE_S:
                connection.abort()
            elif silent_s > 2 * LOOK_S:
                connection.write(b"PING\r\n")

    async def until(self, condition: Callable[[], bool], patience_s: float = PATIENCE_S) -> None:
        """As in any scenario. An exception in an actor ends the wait at once."""

        def judged() -> bool:
            for task in self._tasks.values():
                if task.done() and not self._ended:
                    task.result()
            return condition()

        await super().until(judged, patience_s)

    async def acknowledged(self, more: int) -> None:
        """Return when the brokers have acknowledged this many more SENDs, in equal parts for all
        mailboxes."""

        def sent() -> Counter[str]:
            counts: Counter[str] = Counter()
            for actor in self.actors:
                if isinstance(actor, Sender):
                    counts[actor.mailbox] += len(actor.sent)
            return counts

        share, before = more // len(self.mailboxes), sent()
        try:
            await self.until(
                lambda: all(count - before[mailbox] >= share for mailbox, count in sent().items())
            )
        except TimeoutError:
            stuck = [
                mailbox for mailbox, count in sent().items() if count - before[mailbox] < share
            ]
            raise AssertionError(
                f"nothing is acknowledged in {stuck}\n{self.cluster.log()}"
            ) from None

    async def finish(self) -> None:
        """Let the actors finish their work, and disconnect them. The test must have repaired all faults."""
        for actor in self.actors:
            actor.stopping = True
        try:
            await self.until(lambda: all(actor.idle for actor in self.actors), 2 * PATIENCE_S)
        except TimeoutError:
            busy = [
                f"{actor} to {self.broker_of.get(actor.connection.number)}"
                for actor in self.actors
                if not actor.idle
            ]
            refused = dict(self.history.rejections)
            raise AssertionError(
                "\n".join([f"not idle, rejected {refused}:", *busy, self.cluster.log()])
            ) from None
        await self.disconnect()

    async def disconnect(self) -> None:
        """Disconnect the actors, even if they have work left."""
        self._ended = True
        await asyncio.gather(*self._tasks.values())

    # --- Result ---------------------------------------------------------------------------------------------------

    async def check(self, what: str) -> Result:
        """Read everything through each broker, and compare it with the history. Returns the sum and prints
        it."""
        final = {
            code: count for code, count in self.history.rejections.items() if code not in RETRYABLE
        }
        assert not final, f"errors that do not allow a retry: {final}"
        total: Result | None = None
        rows = []
        for name in self.cluster.names:
            result = await asyncio.to_thread(self._audit, name, first=total is None)
            attempted, acknowledged = self._sent_by(name)
            rows.append(
                f"\n  {name}: attempted {attempted:,}, acknowledged {acknowledged:,}; found {result.found:,}, lost {result.lost},"
                f" duplicated {result.duplicated}, unexpected {result.unexpected}, redelivered {result.redelivered},"
                f" missed {result.missed}"
            )
            if total is None:
                total = result
            else:
                for column in Result.ERRORS:
                    setattr(total, column, max(getattr(total, column), getattr(result, column)))
                total.details += result.details[: 20 - len(total.details)]
        assert total is not None
        for each in (
            each
            for actor in self.actors
            if isinstance(actor, Consumer)
            for each in actor.redelivered
        ):
            total.add_error("redelivered", each)
        report(
            what,
            f"\n  all: {total}",
            *rows,
            f"\n  rejected and retried {dict(self.history.rejections)}",
        )
        return total

    def _audit(self, name: str, *, first: bool) -> Result:
        """The result for the content that one broker returns. The first broker is also read by the groups,
        and gets some SENDs again."""
        with self._raw(self.cluster.brokers[name]) as client:

            def call(command: str, body: Any, headers: dict[str, str] | None) -> dict[str, Any]:
                return client.call(b"$mq9.AI." + command.encode(), body, headers=headers)

            guarantees = self.history.guarantees()
            agents = any(isinstance(actor, Registrar) for actor in self.actors)
            found = read_back(
                call,
                self.mailboxes,
                self.groups if first else (),
                agents=agents,
                reader=f"reader.{name}",
            )
            if first:
                read_expired_leases(call, groups_that_miss_messages(guarantees, found), found)
                resend(call, sample_sends(guarantees, self.mailboxes), found)
            return compare(guarantees, found)

    def _sent_by(self, name: str) -> tuple[int, int]:
        """The number of SENDs to a broker, and how many of them it acknowledged."""
        asked = [
            reply
            for reply, ask in self.history.requests.items()
            if isinstance(ask, Send) and self._node(reply) == name
        ]
        return len(asked), sum(reply in self.history.replies for reply in asked)

    def _node(self, reply: bytes) -> str:
        return self.broker_of.get(int(reply.split(b".")[1]), "")


async def pause(seconds: float) -> None:
    """Let the load continue for this time while a fault lasts."""
    await pause_for(seconds)
