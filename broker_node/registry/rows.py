"""Reads and writes the rows of agents. records.py defines their keys and values.

A request reads one agent. A start reads all agents, and a new leader those of one slot. The broker
logs the key of a corrupt row and treats the row as absent. It never returns corrupt data.
"""

import logging
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

import msgspec

from broker_node.base.callbacks import ignore_result
from broker_node.registry.agents import Agent, order_at
from broker_node.registry.clients import Registrant
from broker_node.registry.held_names import name_order
from broker_node.registry.pulses import Pulse
from broker_node.registry.records import (
    VERSIONS_KEPT,
    Exclusion,
    Hold,
    InstanceRow,
    Registration,
    Report,
    decode,
    exclusion_decoder,
    exclusion_key,
    hold_decoder,
    hold_key,
    instance_decoder,
    instance_key,
    instance_prefix,
    is_registration,
    pack,
    pulse_decoder,
    pulse_key,
    registration_decoder,
    report_decoder,
    report_key,
    version_key,
    version_range,
)
from broker_node.registry.requests import AgentBody
from broker_node.registry.roster import Instance, Roster
from broker_node.storage.interface import Batch, Store, Table
from mq9.common.config import limits
from mq9.common.config.bounds import internal_bound
from mq9.errors import StorageError, error

log = logging.getLogger("mq9.registry")

ROWS_PER_SCAN: Final = internal_bound("registry.rows.rows_per_scan", 1000)
BYTES_PER_SCAN: Final = internal_bound("registry.rows.bytes_per_scan", 16 * 1024 * 1024, least=64)

_encode: Final = msgspec.json.Encoder().encode

OnCorruption = Callable[[StorageError], None]


def read_registration(store: Store, agent: bytes) -> Registration | None:
    """Return the current registration of an agent. `agent` is its key."""
    return _read(store, registration_decoder, agent)


def read_report(store: Store, agent: bytes) -> Report | None:
    """Return the last report of an agent since its registration, if any."""
    return _read(store, report_decoder, report_key(agent))


def read_instance(store: Store, agent: bytes, place: int) -> InstanceRow | None:
    """Return the row of one instance."""
    return _read(store, instance_decoder, instance_key(agent, place))


def read_roster(store: Store, agent: bytes) -> Roster | None:
    """Return the stored instances of an agent, if it has several."""
    roster, prefix = None, instance_prefix(agent)
    try:
        for key, value in store.scan(
            Table.AGENT, prefix, prefix + b"\xff", limits.AGENT_INSTANCES_MAX
        ):
            roster = _with_instance(roster or Roster(), key, value)
    except StorageError as failure:
        log.warning("a record of an agent is ignored: %s", failure)
    return roster


def _with_instance(roster: Roster, key: bytes, value: bytes) -> Roster:
    row = decode(instance_decoder, key, value)
    instance = roster.by_id[row.id] = Instance(row.id, row.place)
    instance.apply(row.card, len(value))
    return roster


def read_version(store: Store, agent: bytes, version: str) -> Registration | None:
    """Return the newest registration that has `version` as its label or revision."""
    for registration in read_registrations(store, agent):
        if registration is not None and version in (registration.label, str(registration.revision)):
            return registration
    return None


def read_registrations(store: Store, agent: bytes) -> Iterator[Registration | None]:
    """Return the current registration and the previous ones, newest first.

    None stands for a corrupt row.
    """
    yield read_registration(store, agent)
    for key, _ in reversed(store.scan(Table.AGENT, *version_range(agent), VERSIONS_KEPT + 1)):
        yield read_registration(store, key)


def _read[Record](
    store: Store, decoder: msgspec.msgpack.Decoder[Record], key: bytes
) -> Record | None:
    row = store.get(Table.AGENT, key)
    try:
        return decode(decoder, key, row) if row is not None else None
    except StorageError as failure:
        log.warning("a record of an agent is ignored: %s", failure)
        return None


def size_of(store: Store, agent: bytes) -> int:
    """Return the bytes of all registrations of an agent on the disk."""
    registration = store.get(Table.AGENT, agent) or b""
    return len(registration) + sum(
        len(row) for _, row in store.scan(Table.AGENT, *version_range(agent), VERSIONS_KEPT + 1)
    )


class Loaded(NamedTuple):
    """The result of `load`."""

    agents: list[Agent]
    holds: dict[bytes, Hold]  # by the key of the agent
    exclusions: dict[bytes, Exclusion]  # by the key of the agent


def load(store: Store, slot: bytes = b"", on_corruption: OnCorruption = ignore_result) -> Loaded:
    """Return the stored agents, holds and exclusions whose keys begin with `slot`.

    It calls `on_corruption` for each corrupt record. The other rows of an agent directly follow its
    registration, so they belong to the last agent in the list. Holds and exclusions can exist
    without a registration.
    """
    agents: list[Agent] = []
    holds: dict[bytes, Hold] = {}
    exclusions: dict[bytes, Exclusion] = {}
    start, stop = slot, slot + b"\xff" * 8
    while rows := store.scan(Table.AGENT, start, stop, ROWS_PER_SCAN, BYTES_PER_SCAN):
        for key, value in rows:
            try:
                if is_registration(key):
                    registration = decode(registration_decoder, key, value)
                    agent = Agent(
                        registration.name,
                        key,
                        doc=0,
                        order=order_at(registration.created_ms, len(agents)),
                    )
                    agent.apply_registration(registration)
                    agent.size_bytes = len(value)
                    agents.append(agent)
                elif key == hold_key(key[:-2]) and is_registration(key[:-2]):
                    holds[key[:-2]] = decode(hold_decoder, key, value)
                elif key == exclusion_key(key[:-2]) and is_registration(key[:-2]):
                    exclusions[key[:-2]] = decode(exclusion_decoder, key, value)
                elif agents and key == pulse_key(agents[-1].key):
                    agents[-1].pulse = Pulse(decode(pulse_decoder, key, value))
                elif agents and key == report_key(agents[-1].key):
                    report = decode(report_decoder, key, value)
                    agents[-1].apply_report(report)
                    agents[-1].is_stopped = report.is_stopped
                    agents[-1].has_expired = report.has_expired
                    agents[-1].report_bytes = len(report.body)
                elif agents and key.startswith(instance_prefix(agents[-1].key)):
                    agents[-1].roster = _with_instance(agents[-1].roster or Roster(), key, value)
                    agents[-1].roster_bytes += len(value)
                elif agents and key.startswith(agents[-1].key + b"\0"):
                    agents[-1].size_bytes += len(value)  # a previous registration
            except StorageError as failure:
                log.warning("a record of an agent is ignored: %s", failure)
                on_corruption(failure)
        start = rows[-1][0] + b"\0"
    return Loaded(agents, holds, exclusions)


class AddressClaim(NamedTuple):
    """The address of an agent. See Registration for the other fields."""

    mailbox: str
    may_create: bool
    order: int
    name_order: int = 0
    known_since_ms: int = 0


def make_registration(
    body: AgentBody,
    claim: AddressClaim,
    current: Registration | None,
    state: str,
    client: Registrant,
    now_ms: int,
) -> Registration:
    """Return the record of a REGISTER.

    An unchanged body keeps its revision, and an agent keeps its state until it sends another.
    """
    encoded = _encode(body.fields)
    if len(encoded) > limits.AGENT_RECORD_BYTES_MAX:
        raise error("PAYLOAD_TOO_LARGE", size=len(encoded), limit=limits.AGENT_RECORD_BYTES_MAX)
    revision = 1 if current is None else current.revision + (current.body != encoded)
    return Registration(
        name=body.name,
        mailbox=claim.mailbox,
        mailbox_uri=body.mailbox_uri if body.mailbox == claim.mailbox else claim.mailbox,
        revision=revision,
        label=body.label,
        created_ms=now_ms if current is None else current.created_ms,
        updated_ms=now_ms,
        ttl_s=body.ttl_s or 0,
        heartbeat_s=body.heartbeat_s or 0,
        state=body.state or state,
        status=body.status or "",
        tags=body.tags,
        body=encoded,
        owner_hash=body.owner_hash or (current.owner_hash if current is not None else b""),
        account=client.account,
        may_create=claim.may_create,
        mailbox_order=claim.order,
        signing_keys=client.signing_keys,
        restricted=body.restricted,
        name_order=claim.name_order,
        tenant_prefix=body.names.prefix,
        known_since_ms=claim.known_since_ms,
        is_temporary=client.is_temporary,
    )


def is_heartbeat(new: Registration, current: Registration | None) -> bool:
    """Return whether a REGISTER shows that the agent runs.

    It does if it announces heartbeats, or if it only renews the `ttl` of an unchanged card.
    """
    return bool(new.heartbeat_s or (new.ttl_s and current is not None and current.body == new.body))


def is_repeated(new: Registration, stored: Registration | None) -> bool:
    """Return whether only the time of a REGISTER is new."""
    if stored is None or name_order(new) != name_order(stored):
        return False
    return (
        msgspec.structs.replace(new, updated_ms=stored.updated_ms, name_order=stored.name_order)
        == stored
    )


def is_same_card(new: Registration, current: Registration) -> bool:
    """Return whether both have the same searchable texts; see `checksum_of`."""
    return new.body == current.body and new.tenant_prefix == current.tenant_prefix


def restore_registration(
    card: Registration, current: Registration, state: str, next_order: int
) -> Registration:
    """Return the record with which another instance's card replaces `current`.

    `next_order` becomes its `mailbox_order` if the card has another mailbox.
    """
    return msgspec.structs.replace(
        card,
        revision=current.revision + (current.body != card.body),
        state=state,
        mailbox_order=current.mailbox_order if card.mailbox == current.mailbox else next_order,
        name_order=current.name_order,
    )


def stage_registration(
    batch: Batch, key: bytes, new: Registration, current: Registration | None
) -> None:
    """Add the rows of a registration to a batch.

    If the card changes, `current` becomes a previous version, without its restricted fields.
    """
    if current is not None and current.revision != new.revision:
        previous = version_key(key, current.revision)
        batch.put(
            Table.AGENT, previous, pack(previous, msgspec.structs.replace(current, restricted=b""))
        )
        batch.delete(Table.AGENT, version_key(key, max(0, current.revision - VERSIONS_KEPT)))
    batch.put(Table.AGENT, key, pack(key, new))
    batch.delete(Table.AGENT, report_key(key))


def stage_removal(
    batch: Batch, agent: Agent, revision: int, *, keeps_vectors: bool = False
) -> None:
    """Delete the rows of an agent with this newest revision."""
    _stage_end(batch, agent, revision)
    batch.delete(Table.AGENT, agent.key)
    batch.delete(Table.AGENT, report_key(agent.key))
    if not keeps_vectors:
        batch.delete(Table.AGENT_VECTOR, agent.key)


def stage_expired_card(batch: Batch, agent: Agent, last: Report) -> None:
    """Reduce the rows of an expired agent to its registration, its vectors and this report."""
    _stage_end(batch, agent, agent.revision)
    batch.put(Table.AGENT, report_key(agent.key), pack(report_key(agent.key), last))


def _stage_end(batch: Batch, agent: Agent, revision: int) -> None:
    """Delete the instances, the pulse and the previous registrations of an agent."""
    key = agent.key
    if agent.roster is not None:
        for instance in agent.roster.by_id.values():
            batch.delete(Table.AGENT, instance_key(key, instance.place))
    batch.delete(Table.AGENT, pulse_key(key))
    for previous in range(max(1, revision - VERSIONS_KEPT), revision):
        batch.delete(Table.AGENT, version_key(key, previous))
