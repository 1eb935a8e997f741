"""Faults of a cluster under load, one function each.

At the end all processes run and all slots are in sync.
"""

import asyncio
import signal
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, Protocol

from tests.cluster.load import pause
from tests.cluster.processes import DEFAULT_TIMES, Cluster
from tests.meta.cluster import until

SENDS: Final = 200  # acknowledged sends that prove that the cluster works
AFTER_SESSION_S: Final = 1.5 * DEFAULT_TIMES["session_s"]  # longer than a session


class Progress(Protocol):
    """The work of the cluster while the faults happen."""

    @property
    def mailboxes(self) -> Sequence[str]:
        """Mailboxes that are in use."""

    async def acknowledged(self, more: int) -> None:
        """Return when this many more messages are acknowledged."""


Fault = Callable[[Cluster, Progress], Awaitable[None]]


async def start(cluster: Cluster, *names: str) -> None:
    await asyncio.to_thread(cluster.start, *names)


async def _kill_and_return(cluster: Cluster, load: Progress, name: str) -> None:
    """kill -9. The other brokers take over its slots, and then it returns."""
    cluster.kill(name)
    await cluster.settled()
    await load.acknowledged(SENDS)
    await start(cluster, name)
    await cluster.settled()


async def kill_owner(cluster: Cluster, load: Progress) -> None:
    """Kill the broker that leads a mailbox."""
    await _kill_and_return(cluster, load, await cluster.owner(load.mailboxes[0]))


async def kill_follower(cluster: Cluster, load: Progress) -> None:
    """Kill another replica of a mailbox."""
    owner = await cluster.owner(load.mailboxes[0])
    await _kill_and_return(cluster, load, next(name for name in cluster.names if name != owner))


async def kill_quickly(cluster: Cluster, load: Progress) -> None:
    """Kill a broker and start it at once: it returns before its session ends."""
    name = await cluster.owner(load.mailboxes[0])
    cluster.kill(name)
    await start(cluster, name)
    await cluster.settled()
    await load.acknowledged(SENDS)


async def return_from_fault_point(cluster: Cluster) -> None:
    """Wait until a broker has been killed at the fault point of faulty_brokers.py, and start it again."""

    async def killed() -> str | None:
        return next((name for name, broker in cluster.brokers.items() if not broker.running), None)

    name = await until("a broker to reach the fault point", killed)
    cluster.kill(name)  # closes its pipe
    await start(cluster, name)
    await cluster.settled()


async def kill_two_in_sequence(cluster: Cluster, load: Progress) -> None:
    """Kill the second broker as soon as the first one is in sync again."""
    first = await cluster.owner(load.mailboxes[0])
    await _kill_and_return(cluster, load, first)
    await _kill_and_return(cluster, load, next(name for name in cluster.names if name != first))


async def kill_two_at_once(cluster: Cluster, load: Progress) -> None:
    """Nothing can be written until one of them returns, and no acknowledged message may be lost."""
    names = cluster.names[:2]
    cluster.kill(*names)
    await pause(AFTER_SESSION_S)
    await start(cluster, *names)
    await cluster.settled()
    await load.acknowledged(SENDS)


async def pause_owner(cluster: Cluster, load: Progress) -> None:
    """The owner of a mailbox stops for longer than its session, and then continues."""
    name = await cluster.owner(load.mailboxes[0])
    cluster.pause(name)
    await pause(AFTER_SESSION_S)
    await load.acknowledged(SENDS)
    cluster.resume(name)
    await load.acknowledged(SENDS)
    await cluster.settled()


async def wipe(cluster: Cluster, load: Progress) -> None:
    """A broker returns with an empty disk."""
    name = await cluster.owner(load.mailboxes[0])
    cluster.kill(name)
    cluster.wipe(name)
    await load.acknowledged(SENDS)
    await start(cluster, name)
    await cluster.settled()
    await load.acknowledged(SENDS)


async def kill_meta_leader(cluster: Cluster, load: Progress) -> None:
    """Messages are sent without an interruption, while another meta node takes over."""
    leader = await cluster.metas.leader()
    cluster.kill(leader)
    await load.acknowledged(SENDS)
    await cluster.metas.leader(other_than=leader)
    await start(cluster, leader)
    await cluster.settled()


async def kill_brokers(cluster: Cluster, load: Progress) -> None:
    """Kill all brokers at the same time."""
    cluster.kill(*cluster.names)
    await start(cluster, *cluster.names)
    await cluster.settled()
    await load.acknowledged(SENDS)


async def kill_everything(cluster: Cluster, load: Progress) -> None:
    """Kill all processes at the same time. The disks keep everything that was written."""
    cluster.kill(*cluster.names, *cluster.metas.names)
    await start(cluster)
    await cluster.settled()
    await load.acknowledged(SENDS)


async def rolling_restart(cluster: Cluster, load: Progress) -> None:
    """Stop and start one broker after the other."""
    for name in cluster.names:
        cluster.process(name).signal(signal.SIGTERM)
        code = await asyncio.to_thread(cluster.process(name).wait)
        assert code == 0, f"{name} exited {code}\n{cluster.brokers[name].log[-5000:]}"
        await load.acknowledged(SENDS)
        await start(cluster, name)
        await cluster.settled()


FAULTS: Final = (
    kill_owner,
    kill_follower,
    kill_quickly,
    kill_two_in_sequence,
    kill_two_at_once,
    pause_owner,
    wipe,
    kill_meta_leader,
    kill_brokers,
    kill_everything,
    rolling_restart,
)
