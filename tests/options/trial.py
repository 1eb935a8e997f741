"""The brokers, the clients and the clock of one test of the table."""

import io
import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, cast

import mq9
from mq9.client.consumers.leases import Lease
from mq9.client.data.files import cluster_of
from mq9.client.data.keys import new_key
from mq9.client.data.wire import SendOptions
from tests.features.federation.linked_sites import FederatedSite, Wire
from tests.options.bridge import Bridge
from tests.support.idle import IDLE

MESSAGE: Final = "message"
TASK: Final = "task"
GROUP: Final = "default"
SESSION: Final = "chat"
WORK: Final = "work"  # the name of the message that a test is about
LEASE_S: Final = 600
PAUSE_S: Final = 100  # of an event; longer than each retry delay
MARGIN_S: Final = 40  # import and redrive read the clock of the machine, which can be busy

_KEYS: Final = {name: new_key(name) for name in ("planner", "translator")}
_AGENTS: Final = "\n".join(key.public_line() for key in _KEYS.values())


@dataclass(frozen=True)
class Sending:
    """How a client sends a message."""

    options: dict[str, Any] = field(default_factory=dict)  # of `send`
    content: bytes = b""  # of a file; empty: the payload is the name of the message
    is_in_group: bool = False

    def plus(self, **options: Any) -> Sending:
        return Sending({**options, **self.options}, self.content, self.is_in_group)


PLAIN: Final = Sending()


class OptionTrial:
    """The brokers, the clients and the clock for one option and one event.

    `sending` has the option, except in a control. An event changes the other attributes.
    """

    def __init__(
        self,
        stack: AsyncExitStack,
        kind: str,
        sending: Sending,
        settings: dict[str, Any],
        directory: Path,
    ) -> None:
        self.kind = kind
        self.sending = sending
        self.option = sending  # also in a control
        self.settings = settings  # of the mailbox
        self.directory = directory
        self.box = "jobs"  # as the worker names it
        self.to = "jobs"  # as the sender names it
        self.sent_s = 0.0  # when the options of the message began to apply
        self.attempts = 0  # since then
        # the worker gets the first message of a task under the id of another one
        self.is_continued = False
        self.copies = 1  # that its session should have
        self.receipts: list[mq9.Receipt] = []
        self.tasks: list[mq9.Task] = []
        self.groups: list[mq9.TaskGroup] = []
        self.gone: set[str] = set()  # no worker may get these messages any more
        # the way of messages into the mailbox
        self.deliver: Callable[[str, Sending], Awaitable[None]] = self.send_now
        # repeats the event while an option is at work
        self.interrupt: Callable[[], None] = lambda: None
        self.wire: Wire | None = None
        self.site: FederatedSite
        self.bridge: Bridge
        self.url: str
        self.sender: mq9.Client
        self.worker: mq9.Client
        self.sites: list[FederatedSite] = []
        self._stack = stack

    async def open_site(self, name: str, peers: str = "", *, is_cluster: bool = False) -> None:
        """A new broker or cluster with the mailboxes, and the sender and the worker as its clients.

        After one pause, its clock agrees with that of the machine.
        """
        now_ms = self.site.clock.wall_ms() if self.sites else round((time.time() - PAUSE_S) * 1000)
        site = self.site = FederatedSite(name, peers, is_cluster=is_cluster, now_ms=now_ms)
        self.sites.append(site)
        bridge = self.bridge = Bridge(site.nodes[0], self.advance)
        await bridge.start()
        self._stack.push_async_callback(bridge.close)
        self.url = bridge.url
        self.sender, self.worker = await self.connect("planner"), await self.connect("translator")
        await self.create(self.box)
        await self.sender.mailbox_create(SESSION)

    async def connect(self, agent: str = "") -> mq9.Client:
        """A client with the key of this agent, or without keys."""
        keys: dict[str, Any] = (
            {"key": _KEYS[agent].private_line(), "agents": _AGENTS} if agent else {}
        )
        return await self._stack.enter_async_context(mq9.connect(self.url, timeout_s=30, **keys))

    def at_end(self, call: Callable[[], None]) -> None:
        self._stack.callback(call)

    async def create(self, address: str) -> None:
        await self.worker.mailbox_create(address, dead_letter="jobs.dead", **self.settings)

    # --- Time -----------------------------------------------------------------------------------------------------

    @property
    def now_s(self) -> float:
        return self.site.clock.wall_ms() / 1000

    def advance(self, seconds: float = 0) -> None:
        """Move all clocks, and let all brokers work. The clocks jump, because a broker has work in each second that passes."""
        steps = min(math.ceil(seconds / 2), 10)
        for step_s in [seconds / steps] * steps if steps else [0]:
            for site in self.sites:
                site.clock.advance(step_s)
                site.loop.run()
            if self.wire is not None:
                self.wire.run()

    def advance_to(self, age_s: float) -> None:
        """Until the message has this age."""
        self.advance(max(self.sent_s + age_s - self.now_s, 0))

    # --- The sender -----------------------------------------------------------------------------------------------

    async def send(self, name: str = WORK, sending: Sending | None = None) -> None:
        """Send a message or a task, by default with the option. Its options begin to apply."""
        sending = sending or self.sending
        if "context" in sending.options:
            await self.sender.send(SESSION, "an earlier message")
        self.sent_s, self.attempts = self.now_s, 0
        await self.deliver(name, sending)

    async def send_now(self, name: str, sending: Sending) -> None:
        payload, options = payload_of(name, sending), options_of(name, sending)
        if sending.is_in_group:
            self.groups.append(await self.sender.submit_many(self.to, [payload], **options))
            page = await self.worker.task_list(self.box, state="open")
            # The worker's id does not name its cluster.
            task_id = page.tasks[0].id.replace("/", f"{cluster_of(self.to)}/")
            self.tasks.append(self.sender.task(task_id))
        elif self.kind == TASK:
            self.tasks.append(await self.sender.submit(self.to, payload, **options))
        else:
            self.receipts.append(await self.sender.send(self.to, payload, **options))

    def wait_until_due(self) -> None:
        self.advance(self.sending.options.get("delay_s", 0))

    # --- The worker -----------------------------------------------------------------------------------------------

    async def fetch(self, lease_s: float = LEASE_S, **options: Any) -> list[mq9.Message]:
        """All messages that the group can get now."""
        options = {"fence": True, **options}
        return await self.worker.fetch(
            self.box, group_name=GROUP, max_wait_s=0, hold=True, ack_wait_s=lease_s, **options
        )

    async def take(self, lease_s: float = LEASE_S, **options: Any) -> mq9.Message:
        """Begin an attempt for the only message that waits."""
        messages = await self.fetch(lease_s, **options)
        assert len(messages) == 1, f"the group gets {names(messages)}"
        assert self.gone.isdisjoint(names(messages))
        self.attempts += 1
        return messages[0]

    async def is_waiting(self) -> bool:
        """Whether the group can get the message now. This uses up no attempt."""
        messages = await self.fetch()
        for message in messages:
            await self.report(message, "release")
        return WORK in names(messages)

    async def report(self, message: mq9.Message, outcome: str) -> None:
        lease: dict[str, Any] = {"ack_wait_s": LEASE_S} if outcome == "working" else {}
        await self.worker.ack(
            self.box, GROUP, [message.msg_id], outcome=outcome, fence=message.fence, **lease
        )

    async def has_lease(self, message: mq9.Message) -> bool:
        """Renew the lease, as a worker does."""
        try:
            await self.report(message, "working")
        except mq9.errors.DeliveryLost:
            return False
        return True

    async def running(self, message: mq9.Message) -> mq9.RunningTask:
        """What the function of a worker gets for this message."""
        lease = Lease(self.box, GROUP, LEASE_S, lambda *_: None)
        lease.fence = message.fence
        task = mq9.RunningTask(self.worker, message, lambda: lease)
        await task.load()
        return task


@asynccontextmanager
async def opened(
    kind: str, sending: Sending, settings: dict[str, Any], directory: Path
) -> AsyncIterator[OptionTrial]:
    """A scene without a site. At the end, its brokers must hold nothing of the clients."""
    stack = AsyncExitStack()
    scene = OptionTrial(stack, kind, sending, settings, directory)
    try:
        async with stack:
            yield scene
        IDLE.check_brokers(broker for site in scene.sites for broker in site.brokers)
    finally:
        for site in scene.sites:
            site.close()


def names(messages: list[mq9.Message]) -> list[str]:
    """An answer has no name, and belongs to the work."""
    return [message.headers.get("name", WORK) for message in messages]


def payload_of(name: str, sending: Sending) -> object:
    return io.BytesIO(sending.content) if sending.content else name


def options_of(name: str, sending: Sending) -> SendOptions:
    return cast(
        SendOptions,
        {**sending.options, "headers": {**sending.options.get("headers", {}), "name": name}},
    )
