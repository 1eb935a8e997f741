"""What an operation costs in clusters of several sizes, with three replicas: counts and processor time of all brokers.

    python -m bench.lockstep [--brokers 3 6 12] [--workloads send tasks ...] [--profile FILE] [--moved]

The brokers alternate in one process (lockstep_cluster.py), so the counts do not depend on the machine. The processor time
leaves out sockets and the meta service. The load is the same for each size, and the clients are spread over all brokers.

send, send-1    64 clients with 16 open SENDs each, with ids and 256 bytes, to 1,000 mailboxes or to one
fetch-N         exchanges of N pairs among 1,000 agents: two SENDs, two FETCH requests and two ACKs
window-N        the same with windows, as the SDKs do it
tasks           48 open tasks for 30 workers, with the requests of the Python client

With --moved, the connections of agents and workers are at the leaders of their mailboxes, as after a move
(docs/design/cluster.md#connection-moves).
"""

import argparse
import asyncio
import cProfile
import gc
import itertools
import json
import pstats
import random
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from bench.hardware import print_hardware
from bench.lockstep_cluster import LockstepCluster, Socket
from mq9.common.config.limits import SLOTS
from mq9.common.process.garbage import COLLECTOR

MAILBOXES: Final = 1000
WORKERS: Final = 30
PAYLOAD: Final = b"x" * 256
STEP_S: Final = 5e-6  # the clock also moves in an iteration that completes nothing
IDLE_STEPS_MAX: Final = 100_000


class Reply(NamedTuple):
    outcome_subject: bytes  # of a message in a window
    header: bytes
    body: bytes

    def value(self, name: bytes) -> bytes:
        return self.header.partition(b"\n%b: " % name)[2].partition(b"\r")[0]


Handler = Callable[[Reply], None]


def _ignore(_: Reply) -> None: ...


class Load:
    """What the clients of one measurement share."""

    def __init__(self, cluster: LockstepCluster, *, has_moved: bool = False) -> None:
        self.cluster = cluster
        self.has_moved = has_moved
        self.random = random.Random(1)  # the counts must repeat
        self.members = itertools.cycle(cluster.members)
        self.completed = 0

    def run(self, operations: int, operation_s: float) -> None:
        goal, idle_steps = self.completed + operations, 0
        while (before := self.completed) < goal:
            self.cluster.step()
            self.cluster.clock.advance((self.completed - before) * operation_s + STEP_S)
            idle_steps = 0 if self.completed > before else idle_steps + 1
            if idle_steps > IDLE_STEPS_MAX:
                raise RuntimeError("no operation completes")


class Client:
    """A connection to the next broker. One with a `mailbox` of its own may have moved to its leader."""

    def __init__(self, load: Load, mailbox: bytes = b"") -> None:
        member = (
            load.cluster.leader_of(mailbox) if mailbox and load.has_moved else next(load.members)
        )
        # like generated ids, which get no identity row
        self._name = b"1%022x" % load.random.getrandbits(88)
        self._requests, self._ids = itertools.count(), itertools.count(1)
        self._handlers: dict[bytes, Handler] = {}
        self.socket = Socket(load.cluster, member, self._on_data)
        self.socket.send(
            b'CONNECT {"verbose":false,"headers":true,"no_responders":true}\r\nSUB _INBOX.%b.* 1\r\n'
            % self._name
        )

    def request(
        self, command: bytes, body: bytes, on_reply: Handler = _ignore, header: bytes = b""
    ) -> None:
        inbox = b"_INBOX.%b.%d" % (self._name, next(self._requests))
        self._handlers[inbox] = on_reply
        verb, sizes = (
            (b"HPUB", b"%d %d" % (len(header), len(header) + len(body)))
            if header
            else (b"PUB", b"%d" % len(body))
        )
        self.socket.send(
            b"%b $mq9.AI.%b %b %b\r\n%b%b\r\n" % (verb, command, inbox, sizes, header, body)
        )

    def request_with_id(
        self, command: bytes, body: bytes, on_reply: Handler = _ignore, lines: bytes = b""
    ) -> None:
        self.request(
            command,
            body,
            on_reply,
            b"NATS/1.0\r\nmq9-msg-id: %b%08x\r\n%b\r\n" % (self._name, next(self._ids), lines),
        )

    def fetch(self, mailbox: bytes, config: bytes, on_message: Handler) -> None:
        """Repeat the request whenever it ends without a message."""

        def on_reply(reply: Reply) -> None:
            if reply.outcome_subject or b'"msg_id"' in reply.body:
                on_message(reply)
            else:
                self.fetch(mailbox, config, on_message)

        self.request(
            b"MSG.FETCH." + mailbox,
            b'{"group_name":"default","deliver":"earliest","config":%b}' % config,
            on_reply,
        )

    def _on_data(self, data: bytes) -> None:
        at = 0
        while at < len(data):
            end = data.index(b"\r\n", at)
            verb, *words = data[at:end].split()
            at = end + 2
            if verb == b"PING":
                self.socket.send(b"PONG\r\n")
            elif verb.endswith(b"MSG"):
                end = at + int(words.pop())
                body_at = at + (int(words.pop()) if verb == b"HMSG" else 0)
                reply, at = Reply(b"".join(words[2:]), data[at:body_at], data[body_at:end]), end + 2
                if reply.body.startswith(b'{"error":"') and not reply.body.startswith(
                    b'{"error":""'
                ):
                    raise RuntimeError(reply.body.decode())
                (
                    self._handlers[words[0]]
                    if reply.outcome_subject
                    else self._handlers.pop(words[0])
                )(reply)


def start_sends(mailboxes: int, load: Load) -> None:
    def send(client: Client, reply: Reply | None = None) -> None:
        load.completed += reply is not None
        client.request_with_id(
            b"MSG.SEND.m.%d" % load.random.randrange(mailboxes), PAYLOAD, partial(send, client)
        )

    for client in [Client(load) for _ in range(64)] * 16:
        send(client)


class Agent:
    """One with an even number asks the next one, which acknowledges when its answer is stored."""

    def __init__(self, load: Load, number: int, config: bytes) -> None:
        self._load, self._number, self._mailbox = load, number, b"m.%d" % number
        self._client = Client(load, self._mailbox)
        self._fetch = partial(self._client.fetch, self._mailbox, config, self._on_message)
        self.send = partial(self._client.request_with_id, b"MSG.SEND.m.%d" % (number ^ 1), PAYLOAD)
        self._fetch()

    def _on_message(self, message: Reply) -> None:
        if self._number % 2:
            self.send(lambda _: self._acknowledge(message))
        else:
            self._load.completed += 1
            self._acknowledge(message)
            self.send()

    def _acknowledge(self, message: Reply) -> None:
        if message.outcome_subject:
            self._client.socket.send(b"PUB %b 0\r\n\r\n" % message.outcome_subject)
        else:
            msg_id = json.loads(message.body)["messages"][0]["msg_id"]
            body = b'{"group_name":"default","mail_address":"%b","msg_id":%d}' % (
                self._mailbox,
                msg_id,
            )
            self._client.request(b"MSG.ACK." + self._mailbox, body)
            self._fetch()


def start_exchanges(config: bytes, pairs: int, load: Load) -> None:
    agents = [Agent(load, number, config) for number in range(MAILBOXES)]
    load.cluster.settle()
    for agent in agents[: 2 * pairs : 2]:
        agent.send()


def start_tasks(load: Load) -> None:
    callers, readers, writers = ([Client(load) for _ in load.cluster.members] for _ in range(3))
    mailboxes = itertools.cycle(b"m.%d" % number for number in range(WORKERS))

    def submit(caller: Client, result: Reply | None = None) -> None:
        load.completed += result is not None and b'"completed"' in result.body
        mailbox = next(mailboxes)
        caller.request_with_id(
            b"MSG.SEND." + mailbox, b"1", partial(wait, caller, mailbox), b"mq9-task: new\r\n"
        )

    def wait(caller: Client, mailbox: bytes, reply: Reply) -> None:
        command = b"TASK.GET.%b.%b" % (mailbox, json.loads(reply.body)["task"].encode())
        caller.request(
            command,
            b'{"after":9007199254740992,"limit":0,"max_wait_ms":30000}',
            partial(submit, caller),
        )

    def work(writer: Client, mailbox: bytes, message: Reply) -> None:
        body = b'{"state":"completed","result":2,"fence":"%b","ack_wait_ms":30000}' % message.value(
            b"mq9-fence"
        )
        writer.request_with_id(b"TASK.UPDATE.%b.%b" % (mailbox, message.value(b"mq9-task")), body)

    config = (
        b'{"window":8,"num_msgs":8,"max_wait_ms":5000,"fence":true,"hold":true,"ack_wait_ms":30000}'
    )
    for number in range(WORKERS):
        mailbox, host = next(mailboxes), number % len(readers)
        if load.has_moved:  # one connection to each broker, as without a move
            host = load.cluster.members.index(load.cluster.leader_of(mailbox))
        readers[host].fetch(mailbox, config, partial(work, writers[host], mailbox))
    for number in range(48):
        submit(callers[number % len(callers)])


class Workload(NamedTuple):
    start: Callable[[Load], None]
    operations: int = 1000
    operation_s: float = 500e-6  # how far each operation moves the clock
    has_moved: bool = False


WORKLOADS: Final = {
    "send": Workload(partial(start_sends, MAILBOXES), 20_000, 50e-6),
    "send-1": Workload(partial(start_sends, 1), 20_000, 25e-6),
    **{
        f"{name}-{pairs}": Workload(partial(start_exchanges, config, pairs), operations)
        for name, config in {
            "fetch": b'{"num_msgs":1,"max_wait_ms":25000}',
            "window": b'{"window":8}',
        }.items()
        for pairs, operations in ((10, 1000), (500, 3000))
    },
    "tasks": Workload(start_tasks),
}


async def measure(
    workload: Workload, brokers: int, slots: int, profile: cProfile.Profile | None = None
) -> dict[str, float]:
    """The counts for one operation."""
    with tempfile.TemporaryDirectory(prefix="mq9-bench-") as directory:
        cluster = LockstepCluster(Path(directory), brokers, slots)
        try:
            load = Load(cluster, has_moved=workload.has_moved)
            client = Client(load)
            for number in range(MAILBOXES):
                client.request(b"MAILBOX.CREATE", b'{"name":"m.%d"}' % number)
            cluster.settle()
            workload.start(load)
            load.run(workload.operations // 4, workload.operation_s)  # fills the caches
            gc.collect()
            before, load.completed, cluster.profile = cluster.counts(), 0, profile
            load.run(workload.operations, workload.operation_s)
            return {
                name: (count - before[name]) / load.completed
                for name, count in cluster.counts().items()
            }
        finally:
            cluster.close()


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--brokers", type=int, nargs="+", default=[3, 6, 12], choices=range(3, 257), metavar="N"
    )
    parser.add_argument(
        "--workloads", nargs="+", default=list(WORKLOADS), choices=WORKLOADS, metavar="NAME"
    )
    parser.add_argument("--slots", type=int, default=SLOTS, help="at least one for each broker")
    parser.add_argument("--operations", type=int, help="in each measurement")
    parser.add_argument(
        "--profile", metavar="FILE", help="write a profile of the brokers, and print its top"
    )
    parser.add_argument(
        "--moved",
        action="store_true",
        help="connect agents and workers to the leaders of their mailboxes",
    )
    options = parser.parse_args()
    print_hardware()
    profile = cProfile.Profile() if options.profile else None
    COLLECTOR.install()  # as in a real broker
    for row, (name, brokers) in enumerate(itertools.product(options.workloads, options.brokers)):
        workload = WORKLOADS[name]._replace(
            operations=options.operations or WORKLOADS[name].operations, has_moved=options.moved
        )
        counts = asyncio.run(measure(workload, brokers, max(options.slots, brokers), profile))
        if not row:
            print(f"{'for each':12}brokers", *(f"{title:>14}" for title in counts))
        print(
            f"{name:12}{brokers:7}", *(f"{count:14,.2f}" for count in counts.values()), flush=True
        )
    if profile is not None:
        profile.dump_stats(options.profile)
        pstats.Stats(profile).sort_stats("tottime").print_stats(40)


if __name__ == "__main__":
    main()
