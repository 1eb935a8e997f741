"""The state of a cluster for `mq9 cluster status` and `mq9 check cluster`."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Final

import msgspec

from mq9.cli import output
from mq9.cli.cluster_session import ClusterSession
from mq9.cli.peers import print_peers
from mq9.errors import Mq9Error, error
from mq9.meta.client import MetaClient
from mq9.meta.data_brokers import data_brokers
from mq9.meta.jobs import stalled_text
from mq9.meta.missing_brokers import rebuild_text
from mq9.meta.shards import shard_of, shards_in
from mq9.meta.summary import Share, Summary, shortage, summary
from mq9.meta.upgrade import upgrade_text
from mq9.meta.zones import zone_warnings
from mq9.peer_status import PeerStatus, totals
from mq9.v1 import meta_pb2 as meta

NUMBERS_SHOWN_MAX: Final = 12
SHARDS_SHOWN_MAX: Final = 64  # with more, the text has only their number
GROUPS_SHOWN: Final = 5  # without --groups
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


@dataclass(frozen=True, slots=True)
class ClusterStatus:
    """The view of the meta service, the status of each meta node, and the last heartbeat of each broker."""

    view: meta.Delta
    summary: Summary
    meta_nodes: list[dict[str, Any]]
    heartbeats: dict[str, meta.HeartbeatRequest]
    # machine -> seconds that its clock is ahead of most others
    wrong_clocks: dict[str, float] = field(default_factory=dict)
    jobs: list[meta.Job] = field(default_factory=list)
    # the feature level of each meta node; 0: old, or unknown
    meta_levels: dict[str, int] = field(default_factory=dict)
    # the meta nodes with which their leader is connected
    meta_followers: frozenset[str] = frozenset()
    missing_brokers: list[meta.MissingBroker] = field(default_factory=list)
    # what meta nodes wait for, also those that are not members
    meta_waits: list[str] = field(default_factory=list)

    @classmethod
    async def read(cls, session: ClusterSession) -> ClusterStatus:
        """Request the status of every meta node, and the view of the leader.
        Raises UNAVAILABLE without a leader."""
        async with session.client() as client:
            known = meta.StatusReply()
            nodes = [await _meta_node(client, address, known) for address in session.addresses]
            if roster := dict(known.roster):
                answered = {node["node"] for node in nodes}
                nodes = [node for node in nodes if node["role"] != UNREACHABLE]
                missing = sorted(roster.keys() - answered)
                nodes += [await _meta_node(client, roster[name], known, name) for name in missing]
            waits = [f"{each['node']} {each['waits_for']}" for each in nodes if "waits_for" in each]
            view = await _view(client, waits)
        if roster:  # --meta may still name removed nodes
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
        )

    @property
    def storing(self) -> list[meta.Broker]:
        """The brokers with storage."""
        return [broker for broker in self.view.brokers if not broker.without_storage]

    @property
    def fenced(self) -> int:
        """The number of brokers whose session has ended."""
        return sum(broker.state == meta.FENCED for broker in self.view.brokers)

    @property
    def full_disks(self) -> list[str]:
        """The running brokers whose disk is full."""
        running = {broker.id for broker in self.view.brokers if broker.state != meta.FENCED}
        return sorted(
            node
            for node, heartbeat in self.heartbeats.items()
            if heartbeat.disk_full and node in running
        )

    @property
    def cuts(self) -> list[str]:
        """The pairs of running data brokers that have lost each other."""
        counted = data_brokers(self.view.brokers, self.view.slots)
        lost = {node: others for node, others in self._lost_brokers().items() if node in counted}
        return [
            f"{node} and {other}"
            for node, others in lost.items()
            for other in others
            if node < other and node in lost.get(other, ())
        ]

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
        running = {broker.id for broker in self.view.brokers if broker.state != meta.FENCED}
        counted = running & data_brokers(self.view.brokers, self.view.slots)
        return {
            node: sorted(counted.intersection(heartbeat.lost_brokers))
            for node, heartbeat in sorted(self.heartbeats.items())
            if node in running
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
        running = {broker.id for broker in self.view.brokers if broker.state != meta.FENCED}
        found = [
            each
            for node, heartbeat in self.heartbeats.items()
            if node in running
            for each in heartbeat.other_clusters
        ]
        return totals(msgspec.convert(each, PeerStatus, from_attributes=True) for each in found)

    @property
    def upgrade(self) -> str:
        """What an upgrade waits for; empty if there is none."""
        return upgrade_text(self.view, self.heartbeats, self.meta_levels)

    def problems(self) -> list[str]:
        """What an operator must look at, the most urgent first, with the next step if there is one."""
        slots, full = self.summary, self.full_disks
        fenced = [broker.id for broker in self.view.brokers if broker.state == meta.FENCED]
        unreachable = [node["address"] for node in self.meta_nodes if node["role"] == UNREACHABLE]
        archives = sorted(
            node for node, heartbeat in self.heartbeats.items() if heartbeat.archive_fails
        )
        clocks = [
            f"{node} ({error_s:+.0f} s)" for node, error_s in sorted(self.wrong_clocks.items())
        ]
        away = [each.name for each in self.other_clusters if not each.connected]
        holders = {
            name
            for slot in self.view.slots
            if not slot.primary
            for name in (*slot.isr, *slot.eligible)
        }
        awaited = sorted(holders.intersection(fenced))
        too_few = shortage(self.view.config, self.view.brokers, self.view.slots)
        waiting = stalled_text(self.jobs)
        strays = self.stray_meta_nodes()
        texts: dict[str, object] = {
            "the meta service is being rebuilt: start the brokers with their data": self.view.config.is_rebuilding,
            f"{len(slots.not_writable)} slots accept no messages": slots.not_writable,
            too_few: too_few,
            f"{len(slots.lost)} slots lost their last in-sync replica: return its disk, {ELECT}": slots.lost,
            f"slots without a leader wait for the data of {', '.join(awaited)}: start these brokers, {ELECT}": awaited,
            f"the disk of {', '.join(full)} is full: add space, or delete messages": full,
            f"no heartbeat from {', '.join(fenced)}: start the broker again, or remove it with `mq9 cluster forget`": fenced,
            **dict.fromkeys(map(rebuild_text, self.missing_brokers), True),
            **dict.fromkeys(self.link_problems(), True),
            f"meta nodes do not answer: {', '.join(unreachable)}": unreachable,
            strays: strays,
            f"{len(slots.under_replicated)} slots have a replica that is not in sync": slots.under_replicated,
            waiting: waiting,
            f"{', '.join(archives)} cannot use the archive: see the log of the broker": archives,
            f"no link to other clusters: {', '.join(away)}. Messages for them wait": away,
            f"wrong clocks: {', '.join(clocks)}. Check the time service (NTP) of these machines": clocks,
        }
        return [text for text, found in texts.items() if found]

    def _healthy(self) -> str:
        config = self.view.config
        if not self.view.brokers:
            return "no broker has joined the cluster"
        copies = f"{config.replication_factor} replicas each"
        others = len(self.view.brokers) - len(self.storing)
        more = f"; brokers without storage: {others}" if others else ""
        more += f"; jobs that have not ended: {len(self.jobs)}" if self.jobs else ""
        more += f"; {self.upgrade}" if self.upgrade else ""
        return (
            f"healthy: {len(self.storing)} brokers serve {config.slots} slots with {copies}{more}"
        )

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
        problems = self.problems()
        verdict = (
            output.Problem("; ".join(filter(None, (*problems, self.upgrade))))
            if problems
            else self._healthy()
        )
        output.line(verdict, is_bold=True)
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
            rows = [
                _job_row(each)
                for each in sorted(self.jobs, key=lambda job: -job.idle_s)[:SHARDS_SHOWN_MAX]
            ]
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
            columns = (
                "SLOT",
                "EPOCH",
                "PRIMARY",
                "IN SYNC",
                "REPLICAS",
                "ADDING",
                "REMOVING",
                "ELIGIBLE",
            )
            output.table(columns, [[_cell(value) for value in slot.values()] for slot in slots])
        conditions = {
            name.replace("_", " "): _numbers(numbers)
            for name, numbers in self._slot_lists().items()
        }
        output.fields({**self._config(), "shards": len(shards), **conditions})

    def _print_meta_nodes(self) -> None:
        names = ("node", "address", "role", "term", "commit_index", "applied_index", "release")
        rows = [[_state(node.get(name, "-")) for name in names] for node in self.meta_nodes]
        output.table(("META", "ADDRESS", "ROLE", "TERM", "COMMITTED", "APPLIED", "RELEASE"), rows)

    def _print_brokers(self) -> None:
        columns = (
            "BROKER",
            "STATE",
            "CLIENTS",
            "PEERS",
            "ZONE",
            "LEADS",
            "FOLLOWS",
            "NOT IN SYNC",
            "OFFSETS LAG",
            "DISK FREE",
        )
        names = (
            "id",
            "state",
            "client",
            "peer",
            "zone",
            "leads",
            "follows",
            "not_in_sync",
            "offsets_lag",
            "disk_free",
        )
        brokers = [
            self._broker(each)
            for each in sorted(self.view.brokers, key=lambda each: (each.without_storage, each.id))
        ]
        rows = [
            {
                **broker,
                "disk_free": output.size_text(broker["disk_free"]) if broker["disk_free"] else "-",
            }
            for broker in brokers
        ]
        for row in rows:
            if row["without_storage"]:
                row.update(
                    leads="-", follows="-", not_in_sync="-", offsets_lag="-", disk_free="no storage"
                )
        output.table(
            (*columns, "RELEASE"),
            [[_state(row[name]) for name in (*names, "release")] for row in rows],
        )

    def _broker(self, broker: meta.Broker) -> dict[str, Any]:
        """One broker with its slots, and with the unsent consumer
        offsets and free disk space of its last heartbeat."""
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
            if leaders.get(each.mailbox >> 48) == broker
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
    if status.role != "leader":  # only what the leader knows decides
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
    """The meta node that leads; empty during an election. A former leader may not know yet that it has been replaced."""
    term = max((node.get("term", 0) for node in nodes), default=0)
    return next(
        (str(node["node"]) for node in nodes if node["role"] == "leader" and node["term"] == term),
        "",
    )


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
    # brokers stop counting at the limit
    lag = output.lag_text(group["lag"])
    age = output.duration_text(group["oldest_age_s"]) if group["lag"] else "-"
    return group["mailbox"], group["group"], lag, age, group["leader"]


def _state(value: object) -> object:
    """A cell of a table; problems are red."""
    return (
        output.Problem(value) if value in {UNREACHABLE, "fenced"} else value if value != "" else "-"
    )


def _cell(value: object) -> str:
    return (",".join(value) if isinstance(value, list) else str(value)) or "-"


def _numbers(numbers: list[int]) -> str:
    """The count and the first slots: `2 (5, 7)`."""
    shown = ", ".join(map(str, numbers[:NUMBERS_SHOWN_MAX])) + (
        ", ..." if len(numbers) > NUMBERS_SHOWN_MAX else ""
    )
    return f"{len(numbers)} ({shown})" if numbers else "0"
