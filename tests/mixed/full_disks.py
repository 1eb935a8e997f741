"""Disks of different sizes fill while all workloads run. Each fault ends with large disks.

See docs/design/replication.md#full-disks.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Final

import mq9
from tests.mixed.cluster import BROKERS, Stuck, wait_until
from tests.mixed.faults import FaultTarget, named
from tests.mixed.history import FAILURES, PATIENCE_S
from tests.mixed.maintenance import join_or_drain

MAILBOXES: Final = [f"filling{number}" for number in range(8)]
PAYLOAD: Final = bytes(range(256)) * 2000
SPACES_MIB: Final = (0, 2, 8, 20)


async def _patiently[T](
    scene: FaultTarget, operation: str, request: Callable[[], Awaitable[T]]
) -> T:
    try:
        return await asyncio.wait_for(scene.history.insist(operation, request), PATIENCE_S)
    except TimeoutError:
        raise Stuck(f"no result after {PATIENCE_S:.0f} s: {operation}") from None


@asynccontextmanager
async def _filled(scene: FaultTarget, names: Sequence[str]) -> AsyncIterator[None]:
    """The disks of these brokers shrink, and large messages fill them. After the block, a client reads and deletes these."""
    disks, client = scene.cluster.disks, scene.load.context.clients.us[0]
    assert disks is not None
    confirmed: dict[str, list[int]] = {address: [] for address in MAILBOXES}
    refusing: set[str] = set()

    async def send(address: str) -> None:
        with suppress(*FAILURES):
            try:
                confirmed[address].append(await client.send(address, PAYLOAD))
            except mq9.CapacityError:
                refusing.add(address)

    async def is_full() -> bool:
        await asyncio.gather(*map(send, 2 * MAILBOXES))
        return len(refusing) == len(MAILBOXES) or all(map(disks.is_at_reserve, names))

    for address in MAILBOXES:
        await _patiently(
            scene,
            "create before the disks fill",
            partial(client.mailbox_create, address, exist_ok=True),
        )
    for name in names:
        space_mib = scene.rng.choice(SPACES_MIB)
        scene.say(f"the disk of {name} has {space_mib} MiB above its reserve")
        disks.shrink(name, space_mib << 20)
    await wait_until("the disks are full", is_full)
    await is_full()  # the leaders must not write further into the reserve
    scene.say(
        f"{sum(map(len, confirmed.values()))} large messages are stored, and {len(refusing)} mailboxes refuse more"
    )
    yield
    for address, ids in confirmed.items():
        await _patiently(scene, "read on full disks", partial(_check, scene, client, address, ids))
        await _patiently(scene, "remove on full disks", partial(_remove, client, address))
    for name in names:
        disks.enlarge(name)


async def _check(scene: FaultTarget, client: mq9.Client, address: str, ids: list[int]) -> None:
    for msg_id in ids:
        found = await client.fetch(
            address, deliver="from_id", from_id=msg_id, num_msgs=1, max_wait_s=0
        )
        scene.history.expect(address, [msg_id], [message.msg_id for message in found])


async def _remove(client: mq9.Client, address: str) -> None:
    with suppress(mq9.NotFound):  # the reply to an earlier attempt was lost
        await client.mailbox_remove(address)


async def fill_one_disk(scene: FaultTarget) -> None:
    """The other replicas have free space, so all workloads continue."""
    async with _filled(scene, [scene.broker()]):
        for _ in range(3):
            await scene.load.progress()


async def fill_disks(scene: FaultTarget) -> None:
    """Two disks or all. If the spare broker is no member, it joins, and must get data from the full ones."""
    cluster = scene.cluster
    spare = next((name for name in BROKERS if name not in cluster.members), None)

    async def has_data() -> bool:
        return any(spare in slot.isr for slot in (await cluster.patient_view()).slots)

    async with _filled(
        scene, scene.rng.sample(cluster.members, scene.rng.choice((2, len(cluster.members))))
    ):
        if spare:
            await join_or_drain(scene)
            await wait_until(f"{spare} has got a shard", has_data)


FULL_DISK_FAULTS: Final = named(fill_one_disk, fill_disks)
