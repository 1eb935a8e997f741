"""Gives all slots of a new cluster to the broker that has the data of a server.

    await claim_slots(client, node, directory, growth, users)  # the cluster waits for this broker
    convert(store, growth.disk_id, growth.cluster_id)
    ...                                                        # the broker joins, then the others
    await finish_growth(client, directory, growth)             # all slots have their replicas

The meta service gives a slot its first replicas as soon as there are enough brokers, and expects
them to be empty. So this broker lowers the replication factor to 1, and registers alone. The usual
moves add the other replicas. See docs/design/deployment.md#growth.
"""

import hashlib
import logging
import secrets
from pathlib import Path
from typing import Any, Final

import anyio
import msgspec

from broker_node.base.start_wait import Postponed
from broker_node.cluster.membership.known_addresses import KnownAddresses
from broker_node.cluster.membership.server_data import GROWTH_FILE, write_file
from broker_node.cluster.transport.certificates import cluster_certificates
from meta_service.api.client import Access, MetaClient
from meta_service.api.v1 import meta_pb2 as meta
from mq9.common.config.features import FEATURE_LEVEL
from mq9.common.config.limits import SLOTS
from mq9.common.config.settings import Settings
from mq9.errors import Mq9Error, error

log = logging.getLogger("mq9.cluster")

# The addresses of a broker that has claimed the slots, but does not run yet.
CONVERTING: Final = "converting"
POLL_S: Final = 0.2
GROWTH_POLL_S: Final = 1.0
VIEW_S: Final = 3.0  # a start that has no reply by then says why it waits


class Growth(msgspec.Struct):
    """The content of GROWTH_FILE. The numbers are those that the cluster had before the claim."""

    cluster_id: bytes
    disk_id: bytes
    replication_factor: int
    min_in_sync: int


def must_wait(view: meta.Delta, node: str, first: str) -> bool:
    """Return whether the broker `node` must let another broker join before it.

    `first` is the setting --first-broker, and may be empty.
    """
    if any(broker.peer_address == CONVERTING for broker in view.brokers):
        return all(broker.id != node for broker in view.brokers)
    is_another_first = first not in {"", node}
    return is_another_first and all(broker.without_storage for broker in view.brokers)


def check_view(view: meta.Delta, settings: Settings) -> None:
    """Raise Postponed while this broker `must_wait`.

    A broker without storage gets UNAVAILABLE instead, because no other broker needs it to be ready.
    """
    if not must_wait(view, settings.node_id, settings.first_broker):
        return
    converting = (broker.id for broker in view.brokers if broker.peer_address == CONVERTING)
    first = next(converting, settings.first_broker)
    reason = f"the cluster is new, and waits for its first broker, {first} (--first-broker)"
    if settings.weight:
        raise Postponed(reason)
    raise error("UNAVAILABLE", reason=reason)


async def check_current_view(client: MetaClient, settings: Settings) -> None:
    """Read the present view, and call `check_view` with it."""
    check_view(await current_view(client), settings)


def client_of(settings: Settings) -> MetaClient:
    """Return a client of the meta service, for requests that need no session."""
    return MetaClient(
        KnownAddresses.load(settings).meta_nodes,
        Access(settings.cluster_token, certificates=cluster_certificates(settings)),
    )


def load_growth(directory: Path) -> Growth | None:
    """Return the stored growth, or None if this broker has not begun one. Raises DATA_DAMAGED."""
    path = directory / GROWTH_FILE
    try:
        return msgspec.json.decode(path.read_bytes(), type=Growth)
    except FileNotFoundError:
        return None
    except (OSError, msgspec.MsgspecError) as failure:
        remedy = "delete it, and set the number of replicas with `mq9 cluster config`"
        raise error(
            "DATA_DAMAGED", reason=f"{path} cannot be read ({failure}): {remedy}"
        ) from failure


def obstacle(view: meta.Delta, node: str, disk_id: bytes) -> str:
    """Return why the cluster cannot take a server's data from this broker; empty if it can."""
    holders = {name for slot in view.slots for name in (*slot.replicas, *slot.adding)}
    disks = {broker.id: broker.disk_id for broker in view.brokers if not broker.without_storage}
    if holders and (holders != {node} or disks[node] != disk_id):
        return f"the cluster already has data, on {', '.join(sorted(holders))}"
    others = sorted(disks.keys() - {node})
    if others and not holders:
        return f"other brokers have joined the cluster before this one: {', '.join(others)}"
    if view.config.slots != SLOTS:
        return (
            f"the cluster has {view.config.slots} slots, "
            f"but the data of a server needs {SLOTS} (--slots of the meta nodes)"
        )
    return ""


def refusal(directory: Path, reason: str) -> Mq9Error:
    """Return the error for an `obstacle`."""
    remedy = (
        "Start a new cluster: meta nodes and other brokers with empty data directories, "
        "and --first-broker on all brokers. "
        "Or give this broker an empty --data-dir. `mq9 server` can still use the data"
    )
    return error(
        "INVALID_REQUEST", reason=f"{directory} has the data of a server, and {reason}. {remedy}"
    )


async def current_view(client: MetaClient) -> meta.Delta:
    """Return the present view. Raises UNAVAILABLE until the meta nodes have created the cluster."""
    view = await client.view(deadline_s=VIEW_S)
    if not view.config.cluster_id:
        raise error("UNAVAILABLE", reason="the meta nodes have not created the cluster yet")
    return view


def plan_growth(view: meta.Delta, directory: Path, disk_id: bytes = b"") -> Growth:
    """Return the growth that an earlier start has begun with this cluster, or a new one.

    Pass `disk_id` if the data is converted already.
    """
    growth, config = load_growth(directory), view.config
    if growth is None or growth.cluster_id != config.cluster_id:
        return Growth(
            config.cluster_id,
            disk_id or secrets.token_bytes(16),
            config.replication_factor,
            config.min_in_sync,
        )
    return growth


async def claim_slots(
    client: MetaClient, node: str, directory: Path, growth: Growth, users: str
) -> None:
    """Make this broker the only replica of all slots.

    The cluster also gets the access document `users`, unless that is empty. Raises INVALID_REQUEST
    for an `obstacle`. After UNAVAILABLE, or after the end of the process, call this again.
    """
    view = await _checked_view(client, node, directory, growth)
    write_file(directory / GROWTH_FILE, msgspec.json.encode(growth).decode())
    if users and users != view.config.access:
        await set_users(client, users, view.config.access)
    while not all(slot.replicas for slot in view.slots):
        if _claim_of(view, node) is None:  # There is no claim yet, or its session has expired.
            await client.register(
                meta.RegisterRequest(
                    node=node,
                    disk_id=growth.disk_id,
                    peer_address=CONVERTING,
                    client_address=CONVERTING,
                    feature_level=FEATURE_LEVEL,
                )
            )
        # This is checked each time, because meta nodes with --raise-replication change it back.
        if view.config.replication_factor != 1:
            await _configure(client, replication_factor=1, min_in_sync=1)
        await anyio.sleep(POLL_S)
        view = await _checked_view(client, node, directory, growth)
    if (claim := _claim_of(view, node)) is not None:
        await client.leave(meta.LeaveRequest(node=node, incarnation=claim.incarnation))
    await _configure(client, replication_factor=growth.replication_factor, min_in_sync=1)


async def _checked_view(
    client: MetaClient, node: str, directory: Path, growth: Growth
) -> meta.Delta:
    view = await current_view(client)
    if reason := obstacle(view, node, growth.disk_id):
        raise refusal(directory, reason)
    return view


def _claim_of(view: meta.Delta, node: str) -> meta.Broker | None:
    """Return the session with which this broker claims the slots, while it lasts."""
    for broker in view.brokers:
        is_claim = broker.id == node and broker.peer_address == CONVERTING
        if is_claim and broker.state != meta.FENCED:
            return broker
    return None


async def set_users(client: MetaClient, document: str, previous: str) -> None:
    """Replace the access document `previous`. Raises UNAVAILABLE if the cluster has another one."""
    digest = hashlib.sha256(previous.encode()).digest()
    await _configure(client, access=meta.AccessChange(document=document, previous=digest))


async def _configure(client: MetaClient, **change: Any) -> None:
    result = (await client.admin(meta.AdminRequest(configure=meta.Configure(**change)))).result
    if result.outcome != meta.OK:
        raise error(
            "UNAVAILABLE",
            reason=f"the meta service has rejected a change of the cluster: {result.text}",
        )


async def finish_growth(client: MetaClient, directory: Path, growth: Growth) -> None:
    """Wait until every slot has enough replicas, and then restore the cluster's `min_in_sync`."""
    while True:
        try:
            view = await current_view(client)
            # An operator may have lowered the replication factor meanwhile.
            needed = min(growth.min_in_sync, view.config.replication_factor)
            if view.config.cluster_id != growth.cluster_id or view.config.min_in_sync >= needed:
                break
            if all(len(slot.replicas) >= needed and len(slot.isr) >= needed for slot in view.slots):
                await _configure(client, min_in_sync=needed)
                log.info(
                    "all slots are copied to other brokers: each change now needs %d replicas",
                    needed,
                )
                break
        except Mq9Error as failure:
            log.debug("cannot see whether the slots are copied: %s", failure.text)
        await anyio.sleep(GROWTH_POLL_S)
    (directory / GROWTH_FILE).unlink(missing_ok=True)
