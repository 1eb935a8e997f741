"""Gives all slots of a new cluster to the broker that has the data of a server (docs/design/deployment.md#growth).

    await claim_slots(client, node, directory, growth, users)  # the cluster has no data, and waits for this broker
    convert(store, growth.disk_id, growth.cluster_id)
    ...                                                        # the broker joins, and then the others
    await finish_growth(client, directory, growth)             # all slots have their replicas

The meta service gives a slot its first replicas as soon as there are enough brokers, and expects that they are empty. So
this broker registers alone, while one replica is enough. The usual moves add the others.
"""

from __future__ import annotations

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
from mq9.errors import Mq9Error, error
from mq9.features import FEATURE_LEVEL
from mq9.limits import SLOTS
from mq9.meta.client import Access, MetaClient
from mq9.settings import Settings
from mq9.v1 import meta_pb2 as meta

log = logging.getLogger("mq9.cluster")

# as the addresses of a broker: it has claimed the slots, but does not run yet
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
    """Whether the broker `node` must let the broker `first` join before it. `first` may be empty."""
    if any(broker.peer_address == CONVERTING for broker in view.brokers):
        return all(broker.id != node for broker in view.brokers)
    return first not in {"", node} and all(broker.without_storage for broker in view.brokers)


def check_view(view: meta.Delta, settings: Settings) -> None:
    """Raises Postponed while this broker `must_wait`; without storage UNAVAILABLE, because no other broker needs it ready."""
    if must_wait(view, settings.node_id, settings.first_broker):
        first = next(
            (broker.id for broker in view.brokers if broker.peer_address == CONVERTING),
            settings.first_broker,
        )
        reason = f"the cluster is new, and waits for its first broker, {first} (--first-broker)"
        raise Postponed(reason) if settings.weight else error("UNAVAILABLE", reason=reason)


async def check_turn(client: MetaClient, settings: Settings) -> None:
    """`check_view` with the present view."""
    check_view(await current_view(client), settings)


def client_of(settings: Settings) -> MetaClient:
    """A client of the meta service for the time before and beside the session."""
    return MetaClient(
        KnownAddresses.load(settings).meta_nodes,
        Access(settings.cluster_token, certificates=cluster_certificates(settings)),
    )


def load_growth(directory: Path) -> Growth | None:
    """None if this broker is not the first one of a cluster that grows. Raises DATA_DAMAGED."""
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
    """Why the cluster cannot get the data of a server from this broker; empty if it can."""
    holders = {name for slot in view.slots for name in (*slot.replicas, *slot.adding)}
    disks = {broker.id: broker.disk_id for broker in view.brokers if not broker.without_storage}
    if holders and (holders != {node} or disks[node] != disk_id):
        return f"the cluster already has data, on {', '.join(sorted(holders))}"
    if not holders and (others := sorted(disks.keys() - {node})):
        return f"other brokers have joined the cluster before this one: {', '.join(others)}"
    if view.config.slots != SLOTS:
        return f"the cluster has {view.config.slots} slots, but the data of a server needs {SLOTS} (--slots of the meta nodes)"
    return ""


def refusal(directory: Path, reason: str) -> Mq9Error:
    """The error for an `obstacle`."""
    remedy = (
        "Start a new cluster: meta nodes and other brokers with empty data directories, and --first-broker on all brokers. "
        "Or give this broker an empty --data-dir. `mq9 server` can still use the data"
    )
    return error(
        "INVALID_REQUEST", reason=f"{directory} has the data of a server, and {reason}. {remedy}"
    )


async def current_view(client: MetaClient) -> meta.Delta:
    """Raises UNAVAILABLE until the meta nodes have created the cluster."""
    view = await client.view(deadline_s=VIEW_S)
    if not view.config.cluster_id:
        raise error("UNAVAILABLE", reason="the meta nodes have not created the cluster yet")
    return view


def plan_growth(view: meta.Delta, directory: Path, disk_id: bytes = b"") -> Growth:
    """The growth that an earlier start has begun with this cluster, or a new one. `disk_id` is that of converted data."""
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
    """Make this broker the only replica of all slots, and give the cluster the access document `users`, if it is not empty.

    Raises INVALID_REQUEST for an `obstacle`. After UNAVAILABLE, or after the end of the process, call this again.
    """
    view = await _checked_view(client, node, directory, growth)
    write_file(directory / GROWTH_FILE, msgspec.json.encode(growth).decode())
    if users and users != view.config.access:
        await set_users(client, users, view.config.access)
    while not all(slot.replicas for slot in view.slots):
        if _claim_of(view, node) is None:  # also if its session has expired
            await client.register(
                meta.RegisterRequest(
                    node=node,
                    disk_id=growth.disk_id,
                    peer_address=CONVERTING,
                    client_address=CONVERTING,
                    feature_level=FEATURE_LEVEL,
                )
            )
        # also if meta nodes with --raise-replication have changed it back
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
    """The session of the claim, while it lasts."""
    claims = (
        each
        for each in view.brokers
        if (each.id, each.peer_address) == (node, CONVERTING) and each.state != meta.FENCED
    )
    return next(claims, None)


async def set_users(client: MetaClient, document: str, previous: str) -> None:
    """Replace the access document `previous`. Raises UNAVAILABLE if the cluster has another one."""
    await _configure(
        client,
        access=meta.AccessChange(
            document=document, previous=hashlib.sha256(previous.encode()).digest()
        ),
    )


async def _configure(client: MetaClient, **change: Any) -> None:
    result = (await client.admin(meta.AdminRequest(configure=meta.Configure(**change)))).result
    if result.outcome != meta.OK:
        raise error(
            "UNAVAILABLE",
            reason=f"the meta service has rejected a change of the cluster: {result.text}",
        )


async def finish_growth(client: MetaClient, directory: Path, growth: Growth) -> None:
    """Wait until every slot has enough replicas, and let changes need them from then on."""
    while True:
        try:
            view = await current_view(client)
            # an operator may have changed it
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
