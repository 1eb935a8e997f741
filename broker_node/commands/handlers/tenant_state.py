"""TENANT.STATE.{partition}: count or remove what a tenant has in one partition.

This command is not in the published protocol.
"""

from collections import Counter
from functools import partial
from itertools import chain
from typing import Final

import msgspec

from broker_node.base.callbacks import Done
from broker_node.base.scans import Scan
from broker_node.commands.request import Request
from broker_node.partitions.tenant_state import (
    OwningTenant,
    TenantItem,
    TenantItems,
    mailboxes_with,
    slots_of,
)
from broker_node.registry.clients import Registrant
from broker_node.storage.layout import slot_of
from mq9.access.tenants import check_name, tenant_with_mail_of
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import TENANT_REMOVALS_MAX
from mq9.errors import Mq9Error, error
from mq9.protocol.agent_names import dead_letter_address, hashed_address
from mq9.protocol.replies import success
from mq9.protocol.requests import decode

_WORK: Final = 8  # One item counts as this many rows in the queue of scans.
_AGENTS_PER_STEP: Final = internal_bound("commands.tenant_state.agents_per_step", 256)


class StateRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of TENANT.STATE."""

    name: str = ""
    remove: bool = False
    users: frozenset[str] = frozenset()
    keep: frozenset[str] = frozenset()  # These mailboxes have the prefix, but are not the tenant's.


_decoder: Final = msgspec.json.Decoder(StateRequest)


def handle(request: Request) -> None:
    """Reply: `{error, found: {KIND: COUNT}, collisions: {AGENT: [ADDRESS]}, next?}`.

    `next` is the partition for the next request.
    """
    policy = request.broker.access.policy
    has_grant = request.owner_hash is None
    if not has_grant or policy is None:
        raise error(
            "FORBIDDEN",
            reason="tenants need access control; docs/run/access.md explains how to turn it on",
        )
    body = decode(_decoder, request.payload)
    if check_name(body.name) not in policy.tenants and body.remove:
        raise error("INVALID_REQUEST", reason=f"there is no tenant {body.name}")
    request.broker.registry.after_moves(_TenantScan(request, body).start)


class _TenantScan:
    """One TENANT.STATE. It replies after its scan, and after all removals that it has begun.

    Each source of items is a generator. It yields None for work that has found nothing, so that
    the scan can yield to other requests.
    """

    def __init__(self, request: Request, body: StateRequest) -> None:
        self._request, self._body = request, body
        self._partition = request.partition
        self._owner = OwningTenant(body.name, body.users)
        self._found: Counter[str] = Counter()
        self._collisions: dict[str, list[str]] = {}
        self._unfinished = 1  # The scan itself, and each removal that is not durable yet.
        self._failure: Mq9Error | None = None
        self._is_complete = True

    def start(self) -> None:
        request = self._request
        self._partition.mailboxes.scans.run(
            request.client.id, self._scan(), self._on_done, request.account.name
        )

    def _scan(self) -> Scan:
        self._partition.check_open()
        of_core = chain(self._note_other_agents(), self._agents(), self._mailboxes(), self._pins())
        for owned in chain(of_core, self._partition.state_of(self._owner)):
            if owned is not None:
                self._found[owned.kind] += 1
                if self._body.remove:
                    self._remove(owned)
            if self._body.remove and self._found.total() >= TENANT_REMOVALS_MAX:
                self._is_complete = False
                break
            yield _WORK
            self._partition.check_open()
        self._on_done(None)

    def _remove(self, owned: TenantItem) -> None:
        self._unfinished += 1
        try:
            owned.remove(self._on_done)
        except Mq9Error as failure:
            self._on_done(failure)

    def _note_other_agents(self) -> TenantItems:
        """Note the agents outside the tenant that have one of its addresses, mailbox or not."""
        agents = list(self._request.broker.registry.table.by_name.values())
        prefix = self._owner.prefix
        for start in range(0, len(agents), _AGENTS_PER_STEP):
            for agent in agents[start : start + _AGENTS_PER_STEP]:
                is_inside = agent.mailbox.startswith(prefix) and not agent.has_expired
                if is_inside and agent.mailbox == hashed_address(agent.name):
                    self._note_collision(agent.name, agent.mailbox)
            yield None

    def _agents(self) -> TenantItems:
        """Yield the registered agents, the held names of stopped agents, and the exclusions."""
        registry, prefix = self._request.broker.registry, self._owner.prefix
        yield from (None for _ in registry.table.sort_names())
        for name in registry.table.names_with_prefix(prefix):
            agent = registry.table.by_name.get(name)
            if agent is None:  # It has left since the scan listed the names.
                yield None
                continue
            # The card of a stopped agent is removed together with its held name, below.
            is_held = agent.is_stopped and registry.held.get(agent.key) is not None
            is_leaving = agent.gone or agent.is_unregistering or is_held
            is_live = self._is_here(agent.name) and not is_leaving
            kind = "routing decisions" if agent.has_expired else "agents"
            yield TenantItem(kind, partial(self._unregister, agent.name)) if is_live else None
        for hold in [each for each in registry.held if each.name.startswith(prefix)]:
            release = partial(registry.release, hold)
            yield TenantItem("agents", release) if self._is_here(hold.name) else None
        for name in [each.name for each in registry.exclusions if each.name.startswith(prefix)]:
            end_exclusion = partial(registry.exclude, name, None)
            yield TenantItem("routing decisions", end_exclusion) if self._is_here(name) else None

    def _is_here(self, name: str) -> bool:
        shard = self._partition.shard
        return shard is None or slot_of(name.encode(), self._partition.mailboxes.slots) in shard

    def _unregister(self, name: str, done: Done) -> None:
        """Unregister an agent, and release its name."""
        operator = Registrant(has_grant=lambda _mailbox: True)
        self._request.broker.registry.unregister(
            msgspec.json.encode({"name": name, "release": True}), done, client=operator
        )

    def _mailboxes(self) -> TenantItems:
        mailboxes = self._partition.mailboxes
        if (namesake := mailboxes.lookup(self._owner.name.encode())) is not None:
            self._note_collision(namesake.definition.agent, namesake.name)
        for mailbox in mailboxes_with(self._partition, self._owner.prefix.encode()):
            if (
                mailbox is None
                or mailbox.is_place  # It goes or stays with its source.
                or self._note_collision(mailbox.definition.agent, mailbox.name)
                or mailbox.name in self._body.keep
            ):
                yield None
            else:
                yield TenantItem("mailboxes", partial(mailboxes.remove, mailbox))

    def _pins(self) -> TenantItems:
        pins = self._partition.pins
        for slot in slots_of(self._partition):
            yield from (
                TenantItem("routing decisions", partial(pins.remove, key))
                for key in pins.keys_of(self._owner.name, slot)
            )
            yield None

    def _note_collision(self, agent: str, address: str) -> bool:
        """Note the address if it is that of an agent outside the tenant, and return True if so."""
        if not agent or tenant_with_mail_of(agent) != self._owner.name:
            return False
        self._collisions[agent] = [address, dead_letter_address(address)]
        return True

    def _on_done(self, failure: Mq9Error | None) -> None:
        self._failure = self._failure or failure
        self._unfinished -= 1
        if self._unfinished:
            return
        shard, following = self._partition.shard, {}
        if not self._is_complete:
            # The client must ask this partition again. Outside a cluster, the slot is -1.
            following = {"next": max(self._request.slot, 0)}
        elif shard is not None and shard.stop < self._partition.mailboxes.slots:
            following = {"next": shard.stop}
        self._request.finish(
            self._failure, success(found=self._found, collisions=self._collisions, **following)
        )
