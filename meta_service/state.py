"""The replicated state machine: the same commands produce the same rows on every node.

rules.py defines what a command does, and offsets.py what happens to consumer offsets. This module
defines the steps: parse the command, return the old result of a repeated one, apply the rule, check
the invariants, write the rows, notify the watchers. It writes the rows to the open transaction of
the disk. The next flush of the journal commits them together with the index of the last applied
entry, so after a restart the node continues exactly there.

Commands contain all times and random numbers. If a rule raises an exception, every node returns the
same error result. If the disk fails, or if the release does not know the version of a command, the
node stops.
"""

import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from google.protobuf.message import DecodeError

from meta_service import elections, learning, offsets, reshaping, rules
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1 import raft_pb2 as pb
from meta_service.change import Change, Refused, View, check
from meta_service.disk import BROKERS, CLIENTS, CONFIG, NODE, SLOTS, STATE_TABLES, Disk, Snapshot
from meta_service.integrity import LEVEL_KEY, MARK_VERSION
from meta_service.journal import INDEX
from meta_service.snapshot import APPLIED_KEY, ReceivedSnapshot
from mq9.common.config import limits
from mq9.common.config.features import DROPPED_OFFSETS, FEATURE_LEVEL, MARKED_DATA
from mq9.errors import error

log = logging.getLogger(__name__)

# The newest command version that this release knows. MetaCommand in raft.proto describes them.
COMMAND_VERSION = 3
CONFIG_KEY = b"config"
MARK_PREFIX = b"mark"  # followed by the number of a slot, in the table CONFIG

# The rule for each operation in MetaCommand. A rule gets the message of its operation.
RULES: dict[str, Callable[[Change, Any], pb.CommandResult]] = {
    "found": rules.bootstrap,
    "register": rules.register,
    "fence": rules.fence,
    "alter_isr": rules.alter_isr,
    "assign": rules.assign,
    "drain": rules.drain,
    "declare_lost": rules.declare_lost,
    "forget": rules.forget,
    "transfer": rules.transfer,
    "start_move": rules.start_move,
    "finish_move": rules.finish_move,
    "cancel_move": rules.cancel_move,
    "unclean_elect": rules.unclean_elect,
    "configure": rules.configure,
    "elect": rules.elect,
    "depose": rules.demote,
    "positions": elections.report,
    "reshape": reshaping.reshape,
    "learn": learning.learn,
    "rebuild": learning.rebuild,
    "raise_level": rules.raise_level,
}


@dataclass(frozen=True, slots=True)
class StateUpdate:
    """What changed with one revision. Watchers share the messages: never change them."""

    rev: int
    config: meta.ClusterConfig | None = None
    brokers: list[meta.Broker] = field(default_factory=list)
    slots: list[meta.Slot] = field(default_factory=list)
    forgotten: list[str] = field(default_factory=list)
    full: bool = False  # this is the whole state; older state is invalid


class State:
    """The state after entry `applied`. Only the Raft thread changes it, and calls `on_change`."""

    def __init__(
        self, disk: Disk, on_change: Callable[[StateUpdate], None] = lambda _: None
    ) -> None:
        """`on_change` gets the whole state first, then each change."""
        self._disk = disk
        self._on_change = on_change
        self.applied = 0
        self.view = View()
        # An ordered set of the clients with a stored result, least recently used first.
        self._clients: dict[str, None] = {}
        with disk.snapshot() as snapshot:
            self._load(snapshot)

    def _load(self, rows: Snapshot) -> None:
        applied = rows.get(NODE, APPLIED_KEY)
        self.applied = INDEX.unpack(applied)[0] if applied else 0
        config = meta.ClusterConfig.FromString(rows.get(CONFIG, CONFIG_KEY) or b"")
        if config.feature_level > FEATURE_LEVEL:
            reason = (
                f"the cluster uses feature level {config.feature_level}, this meta node supports "
                f"{FEATURE_LEVEL}"
            )
            raise error("STORAGE_FAILED", reason=f"{reason}: use a newer mq9")
        brokers = [meta.Broker.FromString(value) for _, value in rows.rows(BROKERS)]
        slots = [meta.Slot.FromString(value) for _, value in rows.rows(SLOTS)]
        marks = {
            INDEX.unpack(key.removeprefix(MARK_PREFIX))[0]: meta.LogPosition.FromString(value)
            for key, value in rows.rows(CONFIG)
            if key.startswith(MARK_PREFIX)
        }
        self.view = View(
            config,
            {broker.id: broker for broker in brokers},
            {slot.slot: slot for slot in slots},
            marks,
        )
        clients = [
            (pb.Remembered.FromString(value).rev, key.decode()) for key, value in rows.rows(CLIENTS)
        ]
        self._clients = dict.fromkeys(client for _, client in sorted(clients))
        self._on_change(StateUpdate(self.applied, config, brokers, slots, full=True))

    # --- Called by Raft (contracts.Machine) -------------------------------------------------------

    def save(self) -> None:
        """Write the applied index, and mark the data so that too old a release rejects it."""
        level = self.view.config.feature_level
        if level < MARKED_DATA:  # the node can still return to the release of its brokers
            self._disk.put(NODE, APPLIED_KEY, INDEX.pack(self.applied))
            return
        # Both rows get the mark. Release 0.1 knows no levels, but reads the applied index. Release
        # 0.5 would take a single row of a newer version for corruption.
        self._disk.put(NODE, APPLIED_KEY, INDEX.pack(self.applied), MARK_VERSION)
        self._disk.put(NODE, LEVEL_KEY, bytes([level]), MARK_VERSION)

    def install(self, snapshot: ReceivedSnapshot) -> None:
        """Replace the whole state with that of a snapshot, in the open transaction."""
        for table in STATE_TABLES:
            self._disk.clear(table)
        for row in snapshot.rows():
            if row.table not in STATE_TABLES:
                raise error(
                    "STORAGE_FAILED",
                    reason=f"a snapshot has rows of table {row.table}: use a newer mq9",
                )
            self._disk.put(row.table, row.key, row.value)
        self._disk.put(NODE, APPLIED_KEY, INDEX.pack(snapshot.index))
        self._load(self._disk.written())

    def apply(self, index: int, command: bytes | None) -> pb.CommandResult:
        """Apply entry `index` and return its result. Raises only if the node must stop."""
        self.applied = index
        if command is None:
            return pb.CommandResult(outcome=meta.OK, rev=index)
        try:
            parsed = pb.MetaCommand.FromString(command)
        except DecodeError:
            return pb.CommandResult(outcome=meta.INVALID, text="not a command", rev=index)
        if not 1 <= parsed.version <= COMMAND_VERSION:
            raise error(
                "UNAVAILABLE", reason=f"entry {index} has version {parsed.version}: use a newer mq9"
            )
        if parsed.version == 1 and parsed.register.feature_level:
            # A leader of an older release copies this field of a newer broker into its log, but its
            # followers ignore it.
            parsed.register.feature_level = 0
        if not parsed.client:
            return self._run(index, parsed)
        previous = self._previous_result(parsed)
        if previous is not None:
            return previous
        result = self._run(index, parsed)
        # A rejected command has changed nothing, and may succeed when it is repeated.
        if result.outcome == meta.OK:
            self._remember(parsed, result)
        return result

    # --- Commands ---------------------------------------------------------------------------------

    def _run(self, index: int, command: pb.MetaCommand) -> pb.CommandResult:
        op = command.WhichOneof("op")
        if op == "barrier":
            self._on_change(StateUpdate(index))  # the watchers of every node learn the revision
            result = pb.CommandResult(outcome=meta.OK)
        elif op == "offsets":
            result = offsets.commit(self._disk, self.view.slots, command.offsets)
        elif op in RULES:
            result = self._run_rule(Change(self.view, index, command.run), op, getattr(command, op))
        else:
            result = pb.CommandResult(outcome=meta.INVALID, text="a command without an operation")
        result.rev = index
        return result

    def _run_rule(self, change: Change, op: str, argument: object) -> pb.CommandResult:
        try:
            result = RULES[op](change, argument)
            change.finish()
            check(change)
        except Refused as refused:
            return pb.CommandResult(outcome=refused.outcome, text=str(refused))
        except Exception:
            # A rule fails in the same way on every node, and the entry must not stop all of them.
            log.exception("entry %d (%s) broke a rule; it changes nothing", change.rev, op)
            return pb.CommandResult(
                outcome=meta.REFUSED,
                text=f"{op} failed; the log of the meta service has the reason",
            )
        if change.has_feature(DROPPED_OFFSETS):
            offsets.forget(self._disk, change.shortened)
        self._store(change)
        return result

    def _store(self, change: Change) -> None:
        """Put the copies of a valid change into the view and on disk, and notify the watchers."""
        view = self.view
        if change.config_after is not None:
            view.config = change.config_after
            self._disk.put(CONFIG, CONFIG_KEY, view.config.SerializeToString(deterministic=True))
        for name, broker in change.brokers.items():
            view.brokers[name] = broker
            self._disk.put(BROKERS, name.encode(), broker.SerializeToString(deterministic=True))
        for number, slot in change.slots.items():
            view.slots[number] = slot
            self._disk.put(SLOTS, INDEX.pack(number), slot.SerializeToString(deterministic=True))
        for number, mark in change.marks.items():
            view.marks[number] = mark
            self._disk.put(
                CONFIG, MARK_PREFIX + INDEX.pack(number), mark.SerializeToString(deterministic=True)
            )
        for name in change.forgotten:
            del view.brokers[name]
            self._disk.delete(BROKERS, name.encode())
        brokers, slots = list(change.brokers.values()), list(change.slots.values())
        self._on_change(
            StateUpdate(change.rev, change.config_after, brokers, slots, change.forgotten)
        )

    # --- Repeated commands ------------------------------------------------------------------------

    def _previous_result(self, command: pb.MetaCommand) -> pb.CommandResult | None:
        """Return the result for a repeated or outdated request id, or None for a new one."""
        if command.client not in self._clients:
            return None
        row = self._disk.get(CLIENTS, command.client.encode())
        assert row is not None, f"the last result of {command.client} is missing"
        last = pb.Remembered.FromString(row)
        if command.seq > last.seq:
            return None
        if command.seq == last.seq:
            return last.result
        text = f"request {command.seq} of {command.client} arrived after its request {last.seq}"
        return pb.CommandResult(outcome=meta.STALE, text=text, rev=self.applied)

    def _remember(self, command: pb.MetaCommand, result: pb.CommandResult) -> None:
        key = command.client.encode()
        row = pb.Remembered(seq=command.seq, rev=self.applied, result=result)
        self._disk.put(CLIENTS, key, row.SerializeToString(deterministic=True))
        self._clients.pop(command.client, None)
        self._clients[command.client] = None
        if len(self._clients) > limits.META_CLIENTS_REMEMBERED_MAX:
            oldest = next(iter(self._clients))
            del self._clients[oldest]
            self._disk.delete(CLIENTS, oldest.encode())
