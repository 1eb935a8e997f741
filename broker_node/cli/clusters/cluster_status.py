"""The state of a cluster for `mq9 cluster status` and `mq9 check cluster`.

Only the meta nodes are asked. The *view* of their leader has the brokers and the slots, and its
status has what brokers report in their heartbeats. A broker is *fenced* when its session with the
meta service has ended, and counts as running otherwise.

`ClusterStatus.read` collects all this once. `problems` judges it, and `print` shows it. The tables
are made of the same fields as the JSON.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec

from broker_node.cli.clusters.cluster_session import ClusterSession
from broker_node.cli.clusters.peers import print_peers
from meta_service.api.client import MetaClient
from meta_service.api.data_brokers import data_brokers
from meta_service.api.floor import floor_problem
from meta_service.api.jobs import stalled_text
from meta_service.api.missing_brokers import rebuild_text
from meta_service.api.shards import shard_of, shards_in
from meta_service.api.slow_brokers import lagging_replicas, slow_text
from meta_service.api.summary import Share, Summary, shortage, summary
from meta_service.api.upgrade import upgrade_text
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.zones import zone_warnings
from mq9.cli.common import output
from mq9.common.config.peer_status import PeerStatus, totals
from mq9.errors import Mq9Error, error

NUMBERS_SHOWN_MAX: Final = 12
SHARDS_SHOWN_MAX: Final = 64  # With more shards, the text has only their number.
GROUPS_SHOWN: Final = 5  # Without --groups.
CONFIG_FIELDS: Final = (
    "slots",
    "replication_factor",
    "min_in_sync",
    "rebalance",
    "feature_level",
    "copy_bytes_per_s",
    "rebuild_after_s",
)
ELECT: Final = "or accept the loss with `mq9 cluster elect all --lose-data`"
UNREACHABLE: Final = "unreachable"
SLOT_LISTS: Final = ("without_primary", "under_replicated", "not_writable", "lost", "moving")

_SEQUENCE_BITS: Final = 48  # The id of a mailbox has its slot above these bits.

# The columns of the tables: the heading of each, with the name of its field.
_META_COLUMNS: Final = {
    "META": "node",
    "ADDRESS": "address",
    "ROLE": "role",
    "TERM": "term",
    "COMMITTED": "commit_index",
    "APPLIED": "applied_index",
    "RELEASE": "release",
}
_BROKER_COLUMNS: Final = {
    "BROKER": "id",
    "STATE": "state",
    "CLIENTS": "client",
    "PEERS": "peer",
    "ZONE": "zone",
    "LEADS": "leads",
    "FOLLOWS": "follows",
    "NOT IN SYNC": "not_in_sync",
    "OFFSETS LAG": "offsets_lag",
    "DISK FREE": "disk_free",
    "RELEASE": "release",
}
_SLOT_COLUMNS: Final = {
    "SLOT": "slot",
    "EPOCH": "epoch",
    "PRIMARY": "primary",
    "IN SYNC": "in_sync",
    "REPLICAS": "replicas",
    "ADDING": "adding",
    "REMOVING": "removing",
    "ELIGIBLE": "eligible",
}


@dataclass(frozen=True, slots=True)
class ClusterStatus:
    """The view of the meta service, the status of its nodes, and each broker's last heartbeat."""

    view: meta.Delta
    summary: Summary
    meta_nodes: list[dict[str, Any]]
    heartbeats: dict[str, meta.HeartbeatRequest]
    # By machine, the seconds that its clock is ahead of most others.
    wrong_clocks: dict[str, float] = field(default_factory=dict)
    jobs: list[meta.Job] = field(default_factory=list)
    # The feature level of each meta node, or 0 if it is old or unknown.
    meta_levels: dict[str, int] = field(default_factory=dict)
    # The meta nodes with which their leader is connected.
    meta_followers: frozenset[str] = frozenset()
    missing_brokers: list[meta.MissingBroker] = field(default_factory=list)
    # What meta nodes wait for, also those that are not members.
    meta_waits: list[str] = field(default_factory=list)
    slow_brokers: list[meta.SlowBroker] = field(default_factory=list)

    @classmethod
    async def read(cls, session: ClusterSession) -> ClusterStatus:
        """Request the status of every meta node, and the view of the leader.

        Raises UNAVAILABLE without a leader.
        """
        async with session.client() as client:
            known = meta.StatusReply()  # `_meta_node` merges each reply into it.
            nodes = [await _meta_node(client, address, known) for address in session.addresses]
            roster = dict(known.roster)  # The address of each member, by its name.
            if roster:
                # The options can be out of date, so the roster decides which nodes are missing.
                answered = {node["node"] for node in nodes}
                nodes = [node for node in nodes if node["role"] != UNREACHABLE]
                missing = sorted(roster.keys() - answered)
                nodes += [await _meta_node(client, roster[name], known, name) for name in missing]
            waits = [f"{each['node']} {each['waits_for']}" for each in nodes if "waits_for" in each]
            view = await _view(client, waits)
        if roster:  # --meta may still name removed nodes. An unreachable node has no name.
            nodes = [node for node in nodes if node["node"] in {"", *roster}]
        heartbeats = {each.node: each for each in known.heard}
        clocks = {each.node: each.error_ms / 1000 for each in known.wrong_clocks}
        levels = dict(known.peer_levels)
        return cls(
            view=view,
            summary=summary(view.config, view.brokers, view.slots),
            meta_nodes=nodes,
            heartbeats=heartbeats,
            wrong_clocks=clocks,
            jobs=list(known.jobs),
            meta_levels=levels,
            meta_followers=frozenset(known.connected),
            missing_brokers=list(known.missing_brokers),
            meta_waits=waits,
            slow_brokers=list(known.slow_brokers),
        )

    @property
    def storing(self) -> list[meta.Broker]:
        """The brokers with storage."""
        return [broker for broker in self.view.brokers if not broker.without_storage]

    @property
    def fenced(self) -> int:
        """The number of brokers whose session has ended."""
        return len(self._fenced_brokers())

    def _running(self) -> set[str]:
        return {broker.id for broker in self.view.brokers if broker.state != meta.FENCED}

    def _running_heartbeats(self) -> dict[str, meta.HeartbeatRequest]:
        """Return the last heartbeat of each running broker."""
        running = self._running()
        return {node: each for node, each in self.heartbeats.items() if node in running}

    @property
    def full_disks(self) -> list[str]:
        """The running brokers whose disk is full."""
        return sorted(node for node, each in self._running_heartbeats().items() if each.disk_full)

    @property
    def policy_outages(self) -> list[str]:
        """Why running brokers refuse or hold all messages of some mailboxes."""
        heartbeats = self._running_heartbeats().values()
        return sorted({text for each in heartbeats for text in each.policy_outages})

    @property
    def lagging_slots(self) -> int:
        """The number of slots with a replica that is neither in sync nor on standby."""
        return sum(bool(lagging_replicas(slot, self.slow_brokers)) for slot in self.view.slots)

    @property
    def stalled_slots(self) -> int:
        """The number of slots whose leaders have confirmed no change for seconds."""
        return sum(each.health.stalled_slots for each in self._running_heartbeats().values())

    @property
    def cuts(self) -> list[str]:
        """The pairs of running data brokers that have lost each other."""
        counted = data_brokers(self.view.brokers, self.view.slots)
        lost = {node: others for node, others in self._lost_brokers().items() if node in counted}
        pairs = []
        for node, others in lost.items():
            for other in others:
                is_mutual = node in lost.get(other, ())
                if is_mutual and node < other:  # Each pair is named once.
                    pairs.append(f"{node} and {other}")
        return pairs

    @property
    def unlinked(self) -> list[str]:
        """The running brokers without data that have lost data brokers, each with their names."""
        counted = data_brokers(self.view.brokers, self.view.slots)
        return [
            f"{node} (to {', '.join(others)})"
            for node, others in self._lost_brokers().items()
            if node not in counted and others
        ]

    def _lost_brokers(self) -> dict[str, list[str]]:
        """For each running broker, the running data brokers with which it lacks a link."""
        counted = self._running() & data_brokers(self.view.brokers, self.view.slots)
        return {
            node: sorted(counted.intersection(heartbeat.lost_brokers))
            for node, heartbeat in sorted(self._running_heartbeats().items())
        }

    def stray_meta_nodes(self) -> str:
        """Name the meta nodes that answer, but are not connected with their leader, if any."""
        leader = meta_leader(self.meta_nodes)
        answering = {node["node"] for node in self.meta_nodes if node["role"] != UNREACHABLE}
        strays = sorted(answering - self.meta_followers - {leader})
        if not leader or not strays:
            return ""
        return (
            f"meta nodes are not connected with their leader {leader}: {', '.join(strays)}. "
            "Check the network, their --node and their --members"
        )

    def link_problems(self) -> list[str]:
        """The missing links between brokers, with the next step."""
        problems = []
        if cuts := self.cuts:
            problems.append(f"no link between {', '.join(cuts)}: check the network")
        if unlinked := self.unlinked:
            problems.append(
                f"brokers without data lack links: {', '.join(unlinked)}. "
                "Check the firewall and their --peer-advertise; their /healthz has the cause"
            )
        return problems

    @property
    def other_clusters(self) -> list[PeerStatus]:
        """The peers, with the sums of the running brokers."""
        heartbeats = self._running_heartbeats().values()
        found = [peer for heartbeat in heartbeats for peer in heartbeat.other_clusters]
        return totals(msgspec.convert(each, PeerStatus, from_attributes=True) for each in found)

    @property
    def upgrade_obstacle(self) -> str:
        """Which processes are too old for the upgrade that has begun, with the next step."""
        return floor_problem(self.view, self.meta_levels)

    @property
    def upgrade(self) -> str:
        """What an upgrade waits for; empty without one, or if it has an obstacle."""
        if self.upgrade_obstacle:
            return ""
        return upgrade_text(self.view, self.heartbeats, self.meta_levels)

    def problems(self) -> list[str]:
        """Return what an operator must look at, the most urgent first, with any next step."""
        texts = (*self._outages(), *self._lost_redundancy(), *self._other_problems())
        return list(dict.fromkeys(texts))

    def _outages(self) -> Iterator[str]:
        """Yield the problems that keep clients from working."""
        view = self.view
        if view.config.is_rebuilding:
            yield "the meta service is being rebuilt: start the brokers with their data"
        if count := len(self.summary.not_writable):
            yield f"{count} slots accept no messages"
        if count := self.stalled_slots:
            yield f"{count} slots confirm no changes: see /healthz of their replicas"
        if too_few := shortage(view.config, view.brokers, view.slots):
            yield too_few
        if count := len(self.summary.lost):
            yield f"{count} slots lost their last in-sync replica: return its disk, {ELECT}"
        if names := ", ".join(self._awaited_brokers()):
            yield f"slots without a leader wait for the data of {names}: start these brokers, {ELECT}"
        if names := ", ".join(self.full_disks):
            yield f"the disk of {names} is full: add space, or delete messages"
        yield from self.policy_outages

    def _lost_redundancy(self) -> Iterator[str]:
        """Yield the missing brokers, links, meta nodes and replicas."""
        # This comes first, because it is the reason why an upgraded process is missing.
        if obstacle := self.upgrade_obstacle:
            yield obstacle
        if names := ", ".join(self._fenced_brokers()):
            remedy = "start the broker again, or remove it with `mq9 cluster forget`"
            yield f"no heartbeat from {names}: {remedy}"
        yield from map(rebuild_text, self.missing_brokers)
        yield from self.link_problems()
        unreachable = [node["address"] for node in self.meta_nodes if node["role"] == UNREACHABLE]
        if unreachable:
            yield f"meta nodes do not answer: {', '.join(unreachable)}"
        if strays := self.stray_meta_nodes():
            yield strays
        yield from (slow_text(each) for each in self.slow_brokers if each.is_hung)
        if count := self.lagging_slots:
            yield f"{count} slots have a replica that is not in sync"

    def _other_problems(self) -> Iterator[str]:
        """Yield the problems of jobs, the archive, other clusters and clocks."""
        if stalled := stalled_text(self.jobs):
            yield stalled
        failing = sorted(node for node, each in self.heartbeats.items() if each.archive_fails)
        if failing:
            yield f"{', '.join(failing)} cannot use the archive: see the log of the broker"
        away = [each.name for each in self.other_clusters if not each.connected]
        if away:
            yield f"no link to other clusters: {', '.join(away)}. Messages for them wait"
        if self.wrong_clocks:
            errors = sorted(self.wrong_clocks.items())
            clocks = ", ".join(f"{node} ({error_s:+.0f} s)" for node, error_s in errors)
            yield f"wrong clocks: {clocks}. Check the time service (NTP) of these machines"

    def _fenced_brokers(self) -> list[str]:
        return [broker.id for broker in self.view.brokers if broker.state == meta.FENCED]

    def _awaited_brokers(self) -> list[str]:
        """Return the fenced brokers that have all data of a slot without a leader."""
        holders: set[str] = set()
        for slot in self.view.slots:
            if not slot.primary:
                holders.update(slot.isr, slot.eligible)
        return sorted(holders.intersection(self._fenced_brokers()))

    def _verdict(self) -> str:
        """Return the first line of the text: the problems, or that the cluster is healthy."""
        # These need no hurry: the cluster does without a slow broker, and an upgrade will end.
        notes = [slow_text(each) for each in self.slow_brokers if not each.is_hung]
        notes += [self.upgrade] if self.upgrade else []
        if problems := self.problems():
            return output.Problem("; ".join(problems + notes))
        if not self.view.brokers:
            return "no broker has joined the cluster"
        config = self.view.config
        copies = f"{config.replication_factor} replicas each"
        parts = [f"healthy: {len(self.storing)} brokers serve {config.slots} slots with {copies}"]
        if others := len(self.view.brokers) - len(self.storing):
            parts.append(f"brokers without storage: {others}")
        if self.jobs:
            parts.append(f"jobs that have not ended: {len(self.jobs)}")
        return "; ".join(parts + notes)

    def print(self, *, as_json: bool, with_slots: bool, all_groups: bool) -> None:
        """Print the status. Without `all_groups`, only the groups with the largest lag."""
        groups = self._groups()
        if not all_groups:
            groups = [group for group in groups if group["lag"]][:GROUPS_SHOWN]
        slots = [slot_fields(each) for each in self.view.slots] if with_slots else []
        shards = [shard_fields(each) for each in shards_in(self.view.slots) if each.replicas]
        if as_json:
            result = self._json(groups, shards)
            output.json_line({**result, "slots": slots} if with_slots else result)
        else:
            self._print_text(groups=groups, shards=shards, slots=slots)

    def _config(self) -> dict[str, Any]:
        return {name: getattr(self.view.config, name) for name in CONFIG_FIELDS}

    def _slot_lists(self) -> dict[str, list[int]]:
        return {name: getattr(self.summary, name) for name in SLOT_LISTS}

    def _json(self, groups: list[dict[str, Any]], shards: list[dict[str, Any]]) -> dict[str, Any]:
        return {
            "problems": self.problems(),
            "cluster": {**self._config(), "rev": self.view.rev, **self._slot_lists()},
            "meta": self.meta_nodes,
            **({"meta_waits": self.meta_waits} if self.meta_waits else {}),
            "brokers": [self._broker(each) for each in self.view.brokers],
            "groups": groups,
            "other_clusters": msgspec.to_builtins(self.other_clusters),
            "shards": shards,
            "jobs": [job_fields(each) for each in self.jobs],
            "missing_brokers": [_missing_broker_fields(each) for each in self.missing_brokers],
            "slow_brokers": [_slow_broker_fields(each) for each in self.slow_brokers],
            "upgrade": self.upgrade,
            "zone_warnings": zone_warnings(self.view),
        }

    def _print_text(
        self,
        *,
        groups: list[dict[str, Any]],
        shards: list[dict[str, Any]],
        slots: list[dict[str, Any]],
    ) -> None:
        output.line(self._verdict(), is_bold=True)
        # A risky layout is not a problem in the verdict: rolling upgrades wait until it has none.
        for warning in (*self.meta_waits, *zone_warnings(self.view)):
            output.line(output.Problem(warning))
        self._print_meta_nodes()
        self._print_brokers()
        if 0 < len(shards) <= SHARDS_SHOWN_MAX:
            output.table(
                ("SHARD", "LEADER", "IN SYNC", "REPLICAS", "ADDING", "REMOVING"),
                [_shard_row(each) for each in shards],
            )
        if self.jobs:
            longest_idle = sorted(self.jobs, key=lambda job: -job.idle_s)[:SHARDS_SHOWN_MAX]
            rows = [_job_row(each) for each in longest_idle]
            output.table(
                ("JOB", "SHARD", "BROKER", "PROGRESS", "REMAINING", "IDLE", "WAITS BECAUSE"), rows
            )
        if self.other_clusters:
            print_peers(self.other_clusters)
        if groups:
            output.table(
                ("MAILBOX", "GROUP", "LAG", "OLDEST", "LEADER"),
                [_group_row(group) for group in groups],
            )
        if slots:
            cells = [[_cell(slot[name]) for name in _SLOT_COLUMNS.values()] for slot in slots]
            output.table(tuple(_SLOT_COLUMNS), cells)
        conditions = {
            name.replace("_", " "): _numbers(numbers)
            for name, numbers in self._slot_lists().items()
        }
        output.fields({**self._config(), "shards": len(shards), **conditions})

    def _print_meta_nodes(self) -> None:
        names = _META_COLUMNS.values()
        rows = [[_state_cell(node.get(name, "-")) for name in names] for node in self.meta_nodes]
        output.table(tuple(_META_COLUMNS), rows)

    def _print_brokers(self) -> None:
        brokers = sorted(self.view.brokers, key=lambda each: (each.without_storage, each.id))
        output.table(tuple(_BROKER_COLUMNS), [self._broker_row(each) for each in brokers])

    def _broker_row(self, broker: meta.Broker) -> list[object]:
        fields = self._broker(broker)
        if broker.without_storage:
            fields.update(leads="-", follows="-", not_in_sync="-", offsets_lag="-")
            fields["disk_free"] = "no storage"
        else:
            free_bytes = fields["disk_free"]
            fields["disk_free"] = output.size_text(free_bytes) if free_bytes else "-"
        return [_state_cell(fields[name]) for name in _BROKER_COLUMNS.values()]

    def _broker(self, broker: meta.Broker) -> dict[str, Any]:
        """Return the fields of one broker, with its numbers of slots.

        Its unsent consumer offsets and its free disk space are those of its last heartbeat.
        """
        heartbeat = self.heartbeats.get(broker.id)
        return {
            "id": broker.id,
            "state": meta.BrokerState.Name(broker.state).lower(),
            "draining": broker.drain,
            "zone": broker.zone,
            "client": broker.client_address,
            "peer": broker.peer_address,
            "incarnation": broker.incarnation,
            "weight": broker.weight,
            "without_storage": broker.without_storage,
            **share_fields(self.summary.shares[broker.id]),
            "offsets_lag": heartbeat.offsets_waiting if heartbeat else 0,
            "disk_free": heartbeat.free_bytes if heartbeat else 0,
            "release": heartbeat.release if heartbeat else "",
        }

    def _groups(self) -> list[dict[str, Any]]:
        """The groups that the leaders of their slots reported, the largest lag first."""
        leaders = {slot.slot: slot.primary for slot in self.view.slots}
        groups = [
            {
                "mailbox": each.address,
                "group": each.group,
                "lag": each.lag,
                "oldest_age_s": each.oldest_age_ms / 1000,
                "leader": broker,
            }
            for broker, heartbeat in self.heartbeats.items()
            for each in heartbeat.groups
            if leaders.get(each.mailbox >> _SEQUENCE_BITS) == broker
        ]
        return sorted(
            groups,
            key=lambda group: (
                -group["lag"],
                -group["oldest_age_s"],
                group["mailbox"],
                group["group"],
            ),
        )


async def _view(client: MetaClient, waits: list[str]) -> meta.Delta:
    """The view of the leader. Without one, the error says what the meta nodes wait for."""
    try:
        return await client.view()
    except Mq9Error as failure:
        if failure.code != "UNAVAILABLE" or not waits:
            raise
        reason = "\n".join([failure.text.removeprefix("unavailable: "), *waits])
        raise error("UNAVAILABLE", reason=reason) from failure


async def _meta_node(
    client: MetaClient, address: str, known: meta.StatusReply, member: str = ""
) -> dict[str, Any]:
    """The status of one meta node.

    The leader also adds heartbeats, wrong clocks, jobs and levels to `known`. `member` is the name
    that the roster has for this address. The reply of another node says nothing about that member.
    """
    unreachable = {"node": "", "address": address, "role": UNREACHABLE}
    try:
        status = await client.status(address)
    except Mq9Error as failure:
        if failure.code != "FORBIDDEN":
            return unreachable
        reason = (
            f"{failure.text.removeprefix('not allowed: ')}. The node at {address} has rejected it; "
            "if the others accept it, correct MQ9_META_TOKEN there"
        )
        raise error("FORBIDDEN", reason=reason) from failure
    if member and status.node != member:
        return unreachable
    if status.role != "leader":  # Only what the leader knows decides.
        status.ClearField("peer_levels")
        status.ClearField("connected")
    known.MergeFrom(status)
    known.peer_levels.setdefault(status.node, status.feature_level)
    numbers = {
        name: getattr(status, name) for name in ("term", "commit_index", "applied_index", "fsyncs")
    }
    return {
        "node": status.node,
        "address": address,
        "role": status.role,
        "leader": status.leader,
        **numbers,
        "release": status.release,
        **({"waits_for": status.waits_for} if status.waits_for else {}),
    }


def meta_leader(nodes: list[dict[str, Any]]) -> str:
    """The meta node that leads; empty during an election.

    A former leader may not know yet that it has been replaced.
    """
    term = max((node.get("term", 0) for node in nodes), default=0)
    for node in nodes:
        if node["role"] == "leader" and node["term"] == term:
            return str(node["node"])
    return ""


def share_fields(share: Share) -> dict[str, int]:
    """The numbers of slots of one broker."""
    return {"leads": share.leads, "follows": share.follows, "not_in_sync": share.lags}


def slot_fields(slot: meta.Slot) -> dict[str, Any]:
    """One slot and its replicas."""
    return {
        "slot": slot.slot,
        "epoch": slot.epoch,
        "primary": slot.primary,
        "in_sync": list(slot.isr),
        "replicas": list(slot.replicas),
        "adding": list(slot.adding),
        "removing": list(slot.removing),
        "eligible": list(slot.eligible),
    }


def shard_fields(slot: meta.Slot) -> dict[str, Any]:
    """The shard of a slot, and its replicas."""
    fields = {name: value for name, value in slot_fields(slot).items() if name != "slot"}
    return {"first_slot": shard_of(slot).start, "last_slot": shard_of(slot)[-1], **fields}


def job_fields(job: meta.Job) -> dict[str, Any]:
    """One job. `total_bytes` and `remaining_s` are estimates, and 0 if they are unknown."""
    names = (
        "last_slot",
        "kind",
        "node",
        "reason",
        "done_bytes",
        "total_bytes",
        "remaining_s",
        "idle_s",
    )
    return {
        "first_slot": job.slot,
        **{name: getattr(job, name) for name in names},
        "expected": job.is_expected,
    }


def _missing_broker_fields(broker: meta.MissingBroker) -> dict[str, Any]:
    return {name: getattr(broker, name) for name in ("node", "rebuild", "text", "missing_s")}


def _slow_broker_fields(broker: meta.SlowBroker) -> dict[str, Any]:
    return {"node": broker.node, "hung": broker.is_hung, "text": slow_text(broker)}


def _job_row(job: meta.Job) -> list[object]:
    progress = " of ".join(
        output.size_text(size) for size in (job.done_bytes, job.total_bytes) if size
    )
    times = (output.duration_text(each) if each else "-" for each in (job.remaining_s, job.idle_s))
    return [
        job.kind,
        f"{job.slot}-{job.last_slot}",
        job.node or "-",
        progress or "-",
        *times,
        job.reason or "-",
    ]


def _shard_row(shard: dict[str, Any]) -> list[str]:
    cells = [
        _cell(shard[name]) for name in ("primary", "in_sync", "replicas", "adding", "removing")
    ]
    return [f"{shard['first_slot']}-{shard['last_slot']}", *cells]


def _group_row(group: dict[str, Any]) -> tuple[object, ...]:
    lag = output.lag_text(group["lag"])  # Brokers stop counting at a limit.
    age = output.duration_text(group["oldest_age_s"]) if group["lag"] else "-"
    return group["mailbox"], group["group"], lag, age, group["leader"]


def _state_cell(value: object) -> object:
    """Return the cell for a field of a broker or a meta node. Problems are red."""
    if value in {UNREACHABLE, "fenced"}:
        return output.Problem(value)
    return "-" if value == "" else value


def _cell(value: object) -> str:
    """Return the cell for a field of a slot or a shard."""
    text = ",".join(value) if isinstance(value, list) else str(value)
    return text or "-"


def _numbers(numbers: list[int]) -> str:
    """The count and the first slots: `2 (5, 7)`."""
    if not numbers:
        return "0"
    shown = ", ".join(map(str, numbers[:NUMBERS_SHOWN_MAX]))
    if len(numbers) > NUMBERS_SHOWN_MAX:
        shown += ", ..."
    return f"{len(numbers)} ({shown})"
