"""`mq9 cluster`: runs a cluster on this machine, shows a cluster's state, and moves its slots.

This module declares the commands. Most of them send one operation to the meta service
(`change_cluster`). Those with more work have a module cluster_*.py, which they import only when
they run, because `--help` does not need gRPC.
"""

import math
import re
import sys
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import click

from broker_node.cli.clusters import cluster_meta
from broker_node.cli.clusters.cluster_session import (
    ClusterSession,
    Operation,
    change_cluster,
    change_slot,
    read_slot,
    slot_version,
)
from mq9.cli.common import exits, output
from mq9.cli.common.arguments import duration
from mq9.cli.common.command import Json, command
from mq9.cli.common.parameters import Verbs, argument, option
from mq9.common.config.limits import REBUILD_AFTER_S_MAX
from mq9.common.config.listeners import OPTIONAL_FOR_CLIENTS
from mq9.common.config.settings import FIELDS, env
from mq9.common.files.text_files import read_end

if TYPE_CHECKING:
    from meta_service.api.v1 import meta_pb2 as meta

app = Verbs(help="Run a cluster of brokers, show its state, and move its slots.")
app.add_command(cluster_meta.app)

POLL_S: Final = 0.2
COPY_MIB_PER_S_MIN: Final = 0.1  # With less, one part of a copy would look like a stalled job.
COPY_MIB_PER_S_MAX: Final = 1_000_000
# The kind of clients, by the setting of their port.
_CLIENTS: Final = {each.port: each.clients for each in OPTIONAL_FOR_CLIENTS}
_PORT: Final = click.IntRange(-1, 65_535)
# `mq9 cluster up` decides these settings itself, so they are not among its options.
_OF_EACH_BROKER: Final = {
    "node_id",
    "meta",
    "first_broker",
    "server_dir",
    "workers",
    "peer_host",
    "peer_advertise",
    "cluster_token",
    "cluster_token_alternate",
}

Node = Annotated[str, argument("Broker name.")]
SlotNumber = Annotated[int, argument("Slot number. The command applies to its whole shard.")]
DataDir = Annotated[
    Path, option(envvar="MQ9_CLUSTER_DIR", metavar="DIR", help="Cluster directory.")
]


# --- A cluster on this machine --------------------------------------------------------------------

_FirstPort = Annotated[
    int | None,
    option(
        help="Port of the first broker; the others get the next ports. 0: free ports. "
        "4222 for a new cluster."
    ),
]
_FirstMqttPort = Annotated[
    int | None,
    option(
        envvar="MQ9_MQTT_PORT",
        type=_PORT,
        help="The same for MQTT clients, usually 1883. -1: off, as in a new cluster.",
    ),
]
_FirstMqttWsPort = Annotated[
    int | None,
    option(
        envvar="MQ9_MQTT_WS_PORT", type=_PORT, help="The same for MQTT clients that use WebSocket."
    ),
]


@command(app, "up")
async def up(
    nodes: Annotated[
        int | None,
        option(
            "--nodes",
            "-n",
            type=click.IntRange(0, 16),
            help="Number of brokers; 3 for a new cluster.",
        ),
    ] = None,
    data_dir: DataDir = Path("mq9-cluster"),
    metas: Annotated[
        int, option("--meta", help="Number of meta nodes: 1, 3 or 5; 3 for a new cluster.")
    ] = 3,
    port: _FirstPort = None,
    mqtt_port: _FirstMqttPort = None,
    mqtt_ws_port: _FirstMqttWsPort = None,
    slots: Annotated[
        int,
        option(type=click.IntRange(1), help="Number of slots in a new cluster; cannot be changed."),
    ] = 256,
    restart: Annotated[
        bool, option("--restart/--no-restart", help="Restart processes that die.")
    ] = True,
    detach: Annotated[
        bool, option("--detach", "-d", help="Run in the background until `mq9 cluster down`.")
    ] = False,
    config: Annotated[
        str, option(envvar="MQ9_CONFIG", metavar="FILE", help="Broker settings file (TOML).")
    ] = "",
    **settings: Any,
) -> None:
    """Run a whole cluster on this machine until Ctrl-C: brokers and meta nodes, each in its own
    process, on 127.0.0.1.

    An existing directory restarts its cluster. The directory of `mq9 server` becomes a cluster with
    all its data. The secrets are in files that only you can read.

    The options and variables of `mq9 server` apply to all brokers, for example --access-file and
    --tls-cert. Each port is that of the first broker; the others get the next ports. Meta nodes
    read the variables MQ9_META_...
    """
    if metas not in {1, 3, 5}:
        raise click.UsageError("--meta must be 1, 3 or 5")
    from broker_node.cli.clusters import cluster_up  # noqa: PLC0415  # needs gRPC

    if detach:
        sys.exit(_detach(data_dir))
    flags = {"port": port, "mqtt_port": mqtt_port, "mqtt_ws_port": mqtt_ws_port, **settings}
    # Without --meta, an existing cluster keeps its number of meta nodes.
    metas_source = click.get_current_context().get_parameter_source("metas")
    has_metas = metas_source != click.core.ParameterSource.DEFAULT
    size = cluster_up.ClusterSize(nodes, metas if has_metas else None, slots)
    await cluster_up.run(data_dir, size, flags, config, restart=restart)


def _add_settings(command: click.Command) -> None:
    """Add the options of a broker that the command lacks. `mq9 server --help` describes them."""
    taken = {each.name for each in command.params} | _OF_EACH_BROKER
    command.params.extend(_setting_option(name) for name in FIELDS if name not in taken)


def _setting_option(name: str) -> click.Option:
    """Return the option for a setting of the brokers. `--help` shows only the ports of clients."""
    kind = type(FIELDS[name].default)
    flag = name.replace("_", "-")
    flags = f"--{flag}/--no-{flag}" if kind is bool else f"--{flag}"
    if name not in _CLIENTS:
        return click.Option([name, flags], type=kind, default=None, hidden=True)
    text = f"Port of the first broker for {_CLIENTS[name]} clients. -1: off."
    # With `envvar`, a variable replaces the stored port even if it has the default value.
    return click.Option([name, flags], type=_PORT, default=None, envvar=env(name), help=text)


_add_settings(app.commands["up"])


def without_detach(arguments: list[str]) -> list[str]:
    """Return the arguments for the process that `--detach` starts."""
    options = [each for each in app.commands["up"].params if isinstance(each, click.Option)]
    with_value = {name for each in options if not each.is_flag for name in each.opts}
    kept = []
    words = iter(arguments)
    for word in words:
        if re.fullmatch(r"--detach|-d+", word):
            continue
        # Short options can share one word: `-dn3` is `-d -n3`.
        rest = re.sub(r"^-d+", "-", word)
        kept.append(rest)
        if rest in with_value:  # The next word is a value, even if it looks like an option.
            kept.extend(islice(words, 1))
    return kept


def _detach(data_dir: Path) -> int:
    """Run this command in the background. Returns its exit code, or OK once it is ready."""
    import subprocess  # noqa: PLC0415  # only for --detach

    from mq9.common.files.backups import check_no_backup  # noqa: PLC0415

    arguments = without_detach(sys.argv[1:])
    check_no_backup(data_dir)
    data_dir.mkdir(parents=True, exist_ok=True)
    log_path = data_dir / "up.log"
    with log_path.open("ab") as log:
        earlier_bytes = log.tell()
        process = subprocess.Popen(  # noqa: S603  # this program with the same arguments
            [sys.executable, "-P", "-m", "mq9.cli", *arguments],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=log,
            start_new_session=True,
            text=True,
        )
    assert process.stdout is not None
    with process.stdout:
        for line in process.stdout:
            output.line(line.rstrip("\n"))
            if " cluster ready " in line:
                # This prevents the warning of Popen that the process still runs.
                process.returncode = exits.OK
                return exits.OK
    code = process.wait()
    new_bytes = max(log_path.stat().st_size - earlier_bytes, 0)
    reason = read_end(log_path, new_bytes).splitlines()
    for line in reason or [f"error: the cluster did not start; see the logs in {data_dir}"]:
        output.note(line)
    return code or exits.FAILED


@command(app, "down")
def down(data_dir: DataDir = Path("mq9-cluster")) -> None:
    """Stop the cluster that `mq9 cluster up` runs in a directory. Waits until all processes have
    exited.
    """
    import os  # noqa: PLC0415  # only for this command, as the next imports
    import signal  # noqa: PLC0415
    import time  # noqa: PLC0415

    from broker_node.maintenance.cluster_files import lock_owner  # noqa: PLC0415

    pid = lock_owner(data_dir)
    if pid is None:
        output.note(f"error: no cluster runs in {data_dir}")
        sys.exit(exits.NOT_FOUND)
    os.kill(pid, signal.SIGTERM)
    while lock_owner(data_dir) == pid:
        time.sleep(POLL_S)


# --- The state of a cluster -----------------------------------------------------------------------


@command(app, "status")
async def status(
    session: ClusterSession,
    slots: Annotated[
        bool, option(help="Also show every slot with its leader and its replicas.")
    ] = False,
    groups: Annotated[
        bool, option(help="Show more consumer groups: each broker's 20 with the most lag.")
    ] = False,
) -> None:
    """Show the meta nodes, the brokers, the shards, the consumer groups with the largest lag,
    and slots with problems."""
    from broker_node.cli.clusters.cluster_status import ClusterStatus  # noqa: PLC0415  # needs gRPC

    found = await ClusterStatus.read(session)
    found.print(as_json=session.json, with_slots=slots, all_groups=groups)


@command(app, "offsets")
async def offsets(
    session: ClusterSession,
    mailbox: Annotated[
        str | None, argument("Only this mailbox: its full address, or $mailboxes.ID.")
    ] = None,
    without_leader: Annotated[bool, option(help="Only the shards that have no leader.")] = False,
    monitor: Annotated[
        str, option(envvar="MQ9_MONITOR", help="A broker's monitoring URL, to look up the names.")
    ] = "",
) -> None:
    """Show each consumer group's acknowledged offset, even while its shard has no leader."""
    from broker_node.cli.clusters import cluster_offsets  # noqa: PLC0415  # needs gRPC

    await cluster_offsets.run(session, mailbox, without_leader=without_leader, monitor=monitor)


# --- Changes --------------------------------------------------------------------------------------


def _has_neighbours(slot: meta.Slot) -> bool:
    """Return whether the slot shares its shard with other slots.

    If so, a change that has already happened is no error: a loop over slots repeats the shard.
    """
    return bool(slot.slots_before or slot.slots_after)


def _print_slot(session: ClusterSession, text: str, number: int, slot: meta.Slot) -> None:
    """Print the result of a change to slot `number`. `slot` is any slot of its shard."""
    from broker_node.cli.clusters.cluster_status import shard_fields  # noqa: PLC0415  # needs gRPC, as the next one
    from meta_service.api.shards import describe_shard, shard_of  # noqa: PLC0415

    output.result({"slot": number, **shard_fields(slot)}, text, as_json=session.json)
    if len(shard_of(slot)) > 1 and not session.json:
        output.note(f"this applies to its whole shard: {describe_shard(shard_of(slot))}")


@command(app, "backup")
def backup(
    commands: Annotated[
        tuple[str, ...],
        argument("For each broker and meta node, such as 'ssh HOST mq9 backup DIR TARGET'."),
    ],
    json: Json = False,
) -> None:
    """Take a point-in-time backup of a cluster on several machines."""
    from broker_node.cli.directories.backup import run_parts  # noqa: PLC0415  # other commands do not need it

    run_parts(commands, as_json=json)


@command(app, "access")
async def access(
    session: ClusterSession, file: Annotated[str, argument("ACL file, as for --access-file.")]
) -> None:
    """Replace the ACL of a cluster, or of worker processes, with a file.

    This undoes the changes of `mq9 user` and `mq9 grant`. If the processes in --data-dir are
    stopped, their next start applies the file.
    """
    from broker_node.cli.clusters import cluster_access  # noqa: PLC0415  # needs gRPC

    await cluster_access.run(session, file)


@command(app, "drain")
async def drain(
    session: ClusterSession,
    node: Node,
    cancel: Annotated[bool, option(help="Cancel an earlier drain.")] = False,
    wait: Annotated[bool, option(help="Wait until the broker has handed over its slots.")] = False,
    strict: Annotated[
        bool,
        option(
            "--strict/--keep-replicas",
            help="With too few other brokers: fail and change nothing, or move only the leadership.",
        ),
    ] = True,
) -> None:
    """Move a broker's leadership and replicas to other brokers."""
    from broker_node.cli.clusters import cluster_drain  # noqa: PLC0415  # needs gRPC

    await cluster_drain.run(session, node, cancel=cancel, wait=wait, strict=strict)


@command(app, "rebalance")
async def rebalance(
    session: ClusterSession,
    auto: Annotated[
        bool | None,
        option(
            "--auto/--no-auto", help="Turn automatic rebalancing of replicas and leaders on or off."
        ),
    ] = None,
) -> None:
    """Rebalance slot leadership now, in proportion to the brokers' weights."""
    from broker_node.cli.clusters.cluster_balance import distribute_leaders  # noqa: PLC0415  # needs gRPC

    async with session.client() as client:
        if auto is not None:
            await change_cluster(client, configure={"rebalance": auto})
        transferred, remaining = await distribute_leaders(client)
        view = await client.view()
    moving = sum(bool(slot.adding or slot.removing) for slot in view.slots)
    automatic = "on" if view.config.rebalance else "off"
    text = f"{transferred} slots have another leader; {moving} slots are moving; automatic moves are {automatic}"
    if remaining:
        text += f"; {remaining} more slots keep their leader for now, because clients would lose something"
    values = {"transferred": transferred, "moving": moving, "auto": view.config.rebalance}
    output.result(values, text, as_json=session.json)


@command(app, "copy-rate")
async def copy_rate(
    session: ClusterSession,
    mib_per_s: Annotated[
        float, argument("MiB per second for each broker's outgoing copies; 0: no limit.")
    ],
) -> None:
    """Throttle shard copies, to leave disk and network bandwidth for clients.

    The limit applies at once, and includes replica repairs. `mq9 cluster status` shows the progress
    of each copy.
    """
    if not (mib_per_s == 0 or COPY_MIB_PER_S_MIN <= mib_per_s <= COPY_MIB_PER_S_MAX):
        raise click.UsageError(
            f"give 0, or a number of MiB per second from {COPY_MIB_PER_S_MIN} to {COPY_MIB_PER_S_MAX}"
        )
    rate = round(mib_per_s * 1024 * 1024)
    async with session.client() as client:
        await change_cluster(client, configure={"copy_bytes_per_s": rate})
    text = "copies have no limit"
    if rate:
        text = f"each broker copies at most {output.size_text(rate)} per second"
    output.result({"copy_bytes_per_s": rate}, text, as_json=session.json)


@command(app, "rebuild-after")
async def rebuild_after(
    session: ClusterSession,
    time: Annotated[str, argument("A duration such as 15m or 2h; `off` or 0: never.")],
) -> None:
    """Set how long a broker may be missing before its replicas are rebuilt on other brokers.

    A rebuild needs a broker in a suitable zone with enough disk space, and waits while many
    brokers are missing. `mq9 cluster status` shows the state of each rebuild. With `--json`, it
    also shows this setting, as `rebuild_after_s`.
    """
    after_s = 0.0 if time.strip().lower() == "off" else duration(time)
    if after_s > REBUILD_AFTER_S_MAX:
        raise click.UsageError(f"give at most {output.duration_text(REBUILD_AFTER_S_MAX)}, or off")
    after_s = math.ceil(after_s)
    async with session.client() as client:
        await change_cluster(client, configure={"rebuild_after_s": after_s})
    text = "replicas are not rebuilt automatically"
    if after_s:
        text = f"the replicas of a missing broker are rebuilt after {output.duration_text(after_s)}"
    output.result({"rebuild_after_s": after_s}, text, as_json=session.json)


@command(app, "forget")
async def forget(session: ClusterSession, node: Node) -> None:
    """Remove a drained and stopped broker from the cluster."""
    async with session.client() as client:
        await change_cluster(client, forget={"node": node})
    output.result({"node": node}, f"{node} is removed", as_json=session.json)


@command(app, "rebuild")
async def rebuild(session: ClusterSession) -> None:
    """Rebuild a meta service that has lost all its data, from the brokers' disks.

    Start all meta nodes with empty directories, run this command, and start any stopped brokers.
    The first broker supplies the shards, the settings, and the users with their grants. No message
    is copied.
    """
    async with session.client() as client:
        await change_cluster(client, rebuild={})
    text = "the meta service takes its state from the brokers: start those that do not run, and see `mq9 cluster status`"
    output.result({"rebuilding": True}, text, as_json=session.json)


@command(app, "transfer")
async def transfer(session: ClusterSession, slot: SlotNumber, node: Node) -> None:
    """Make another in-sync replica the leader of a slot and its shard."""
    from broker_node.cli.clusters.cluster_transfer import transfer_shard  # noqa: PLC0415  # needs gRPC

    async with session.client() as client:
        found = await read_slot(client, slot)
        is_done = _has_neighbours(found) and found.primary == node
        if not is_done:
            found = await transfer_shard(client, found, node)
    _print_slot(session, f"{node} leads slot {slot} in epoch {found.epoch}", slot, found)


@command(app, "move")
async def move(
    session: ClusterSession,
    slot: SlotNumber,
    add: Annotated[
        tuple[str, ...], option(help="Broker that becomes a replica; can be repeated.")
    ] = (),
    remove: Annotated[tuple[str, ...], option(help="Replica to remove; can be repeated.")] = (),
    cancel: Annotated[bool, option(help="Cancel the running move.")] = False,
) -> None:
    """Move replicas of a slot and its shard. New replicas synchronise first.
    Without `rebalance --no-auto`, the slot may move back later."""

    def operation_for(latest: meta.Slot) -> Operation | None:
        if cancel:
            return {"cancel_move": slot_version(latest)}
        if _has_neighbours(latest) and _is_moved(latest, {*add}, {*remove}):
            return None
        return {"start_move": {**slot_version(latest), "add": add, "remove": remove}}

    async with session.client() as client:
        found = await change_slot(client, slot, operation_for)
    _print_slot(session, f"slot {slot} {'stays' if cancel else 'is moving'}", slot, found)


def _is_moved(slot: meta.Slot, add: set[str], remove: set[str]) -> bool:
    """Whether this move runs, or has ended."""
    if not add and remove.isdisjoint(slot.removing):
        return False  # Without new replicas, an ended move looks like a wrong name.
    final_replicas = {*slot.replicas, *slot.adding} - {*slot.removing}
    return add <= final_replicas and final_replicas.isdisjoint(remove)


@command(app, "elect")
async def elect(
    session: ClusterSession,
    slot: Annotated[str, argument("Slot number, or `all` for every slot without a leader.")],
    node: Annotated[
        str | None, argument("Broker name. Default with `all`: the replica with the newest log.")
    ] = None,
    lose_data: Annotated[
        bool, option(help="Required: confirms that messages can be lost.")
    ] = False,
) -> None:
    """Make an out-of-sync replica the leader of a slot and its shard.
    Messages that only the lost in-sync replicas had are lost."""
    is_all = slot.lower() == "all"
    has_slot_and_broker = node is not None and slot.strip().isdecimal()
    if not is_all and not has_slot_and_broker:
        raise click.UsageError(
            "name the number of a slot and a broker, or `all` for every slot without a leader"
        )
    if not lose_data:
        raise click.UsageError(
            "this can lose messages; if the in-sync replicas will not return, add --lose-data. "
            "It also deletes the offsets of these shards: save `mq9 cluster offsets --without-leader` first"
        )

    def election_for(latest: meta.Slot) -> Operation | None:
        is_done = _has_neighbours(latest) and latest.primary == node
        return None if is_done else {"unclean_elect": {**slot_version(latest), "to": node}}

    async with session.client() as client:
        if is_all:
            from broker_node.cli.clusters.cluster_elect import elect_all  # noqa: PLC0415  # needs gRPC

            await elect_all(client, node, as_json=session.json)
            return
        found = await change_slot(client, int(slot), election_for)
    _print_slot(session, f"{node} leads slot {slot} in epoch {found.epoch}", int(slot), found)
