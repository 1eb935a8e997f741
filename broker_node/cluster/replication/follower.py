"""Follows in one shard: stores what the leader sends, in order, and acknowledges it when it is durable.

    message       is accepted if                                           reply when durable   otherwise
    entry         it begins where the log ends, and the data is complete   ACCEPTED             MISMATCH
    probe         always                                                   PROBED
    repair        it follows the last reply to a probe, or a snapshot      ACCEPTED             MISMATCH
    first part    the data of the shard is not being deleted                PART_STORED          none
    first part    ... and if it keeps the rows, it follows a probe         PART_STORED          none
    other part    it is the next part of the same snapshot                 PART_STORED          none
    digest        the same, and the rows here have this digest             PART_STORED          ... with `differs`
    any           its epoch is not older than the newest known one                              STALE_EPOCH
    any           this release knows the tables of its rows                                     FAILED

After MISMATCH, or without a reply, the leader sends a probe.

tests/cluster/scenarios contains examples as text, which the tests run: how a follower undoes an entry that only it has.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

from broker_node.base.callbacks import ignore_result
from broker_node.cluster.replication.host import Host
from broker_node.cluster.replication.shard_log import (
    SLOT_TABLES,
    Rows,
    ShardLog,
    common_point,
    decode_rows,
    encode,
    pack_history,
    unpack_history,
)
from broker_node.cluster.replication.snapshot import copy_history
from broker_node.cluster.replication.spans import (
    NEXT,
    KeyRange,
    has_rows_after,
    has_same_rows,
    ranges_in,
)
from broker_node.cluster.view import PeerLink
from broker_node.storage.interface import TABLE_COUNT, Table
from broker_node.storage.layout import sequence_key, shard_range
from mq9.errors import Mq9Error, StorageError
from mq9.v1 import peer_pb2 as peer

log = logging.getLogger("mq9.cluster")

_DELETED_ROWS_MAX: Final = 5000  # in one commit
_ACCEPTED: Final = peer.AppendAck.ACCEPTED
_TABLES: Final = frozenset(range(TABLE_COUNT))
_WIPED_TABLES: Final = (*SLOT_TABLES, Table.SLOT_LOG)


class Follower:
    """One shard that this broker does not lead."""

    def __init__(self, host: Host, shard_log: ShardLog, epoch: int) -> None:
        self.host = host
        self.log = shard_log
        self.slot = shard_log.slot
        # the newest that this broker knows; never decreases
        self.epoch = max(epoch, shard_log.epoch)
        # the newest version of the shard in which a leader sent something to this broker
        self.ver = 0
        self.is_wiping = False  # the data of the shard is being deleted
        # the last probe that has a reply, until another message makes the reply obsolete; 0: none
        self._replied_probe = 0
        self._common = 0  # the offset in this reply
        self._is_ended = False
        self._snapshot = 0  # the snapshot that is being received; 0: none
        self._part = 0  # its next part
        self._is_outdated = False  # a leader sent data of a newer release

    def observe_epoch(self, epoch: int) -> None:
        """Another broker leads in `epoch`, or did."""
        if epoch > self.epoch:
            self.epoch = epoch
            self._replied_probe = self._snapshot = 0

    def end(self) -> None:
        """The shard was split or merged: this follower replies and writes no more."""
        self._is_ended = True
        self.observe_epoch(self.epoch + 1)

    # --- Entries --------------------------------------------------------------------------------------------------

    def on_append(self, link: PeerLink, message: peer.Append) -> None:
        """A leader sent an entry, a repair or a probe."""
        epoch, ver = message.epoch, message.ver
        if (epoch != self.epoch or ver > self.ver) and not self._accept_leader(link, epoch, ver):
            return
        if message.repair:
            self._apply_repair(link, message)
        elif message.probe:
            self._replied_probe = 0
            self.host.commit.then(self._reply_to_probe, link, message)
        else:
            self._stage_entry(link, message.offset, message.rows)

    def _accept_leader(self, link: PeerLink, epoch: int, ver: int) -> bool:
        """False: the leader is replaced, and gets STALE_EPOCH."""
        if epoch < self.epoch:
            self._reply(link, peer.AppendAck.STALE_EPOCH)
            return False
        self.observe_epoch(epoch)
        self.ver = max(self.ver, ver)
        return True

    def _stage_entry(self, link: PeerLink, offset: int, data: bytes) -> None:
        shard_log = self.log
        if offset != shard_log.last + 1 or shard_log.needs_snapshot or self.is_wiping:
            self._reply(link, peer.AppendAck.MISMATCH, shard_log.last)
        elif (rows := self._read_rows(link, data)) is not None:
            self._replied_probe = 0
            if shard_log.epoch < self.epoch:
                shard_log.begin_epoch(self.epoch)
            shard_log.append(self.host.commit.batch, offset, rows, len(data))
            self.host.commit.then(self.on_durable, link, self.epoch, offset)

    def _read_rows(self, link: PeerLink, data: bytes) -> Rows | None:
        """The rows of a message. None: they are rejected."""
        rows = decode_rows(data)
        if _TABLES.issuperset(rows):
            return rows
        self._reject_tables(link)
        return None

    def _reject_tables(self, link: PeerLink) -> None:
        """A newer release sent a table that this one does not know. The leader continues without this replica."""
        if not self._is_outdated:
            self._is_outdated = True
            log.error(
                "slot %d: %s runs a newer release and sends unknown data: upgrade this broker",
                self.slot,
                link.node,
            )
        self._reply(link, peer.AppendAck.FAILED)

    def on_durable(self, failure: Mq9Error | None, link: PeerLink, epoch: int, offset: int) -> None:
        """The commit with an entry or a repair has ended: reply."""
        if epoch != self.epoch:
            return  # another broker leads by now, and sends a probe
        if failure is not None:
            self._reply(link, peer.AppendAck.FAILED)
        else:
            incarnation = self.host.session.incarnation
            link.send(
                "acks",
                peer.AppendAck(
                    slot=self.slot,
                    epoch=epoch,
                    offset=offset,
                    result=_ACCEPTED,
                    incarnation=incarnation,
                ),
            )

    def _reply_to_probe(self, failure: Mq9Error | None, link: PeerLink, probe: peer.Append) -> None:
        """Everything before the probe is durable: reply with the position."""
        if failure is not None or probe.epoch != self.epoch:
            return
        position = peer.Position(
            offset=self.log.last,
            log_start=self.log.log_start,
            needs_snapshot=self.log.needs_snapshot or self.is_wiping,
        )
        position.knows_spans, position.copy, position.part = True, self._snapshot, self._part
        position.history.extend(pack_history(self.log.history))
        common = common_point(
            self.log.history, self.log.last, unpack_history(probe.history), probe.offset
        )
        if common + 1 < self.log.log_start:
            position.needs_snapshot = True  # the log does not contain all of the keys any more
        keys = b""
        if common < self.log.last and not position.needs_snapshot:
            try:
                keys = encode(self.log.keys_after(common)[0])
            except StorageError:
                position.needs_snapshot = True
        self._replied_probe, self._common = probe.probe, common
        self._reply(link, peer.AppendAck.PROBED, common, probe.probe, position, keys)

    def _apply_repair(self, link: PeerLink, message: peer.Append) -> None:
        if (
            not message.probe
            or message.probe not in (self._replied_probe, self._snapshot)
            or self.is_wiping
        ):
            self._reply(link, peer.AppendAck.MISMATCH, self.log.last)
            return
        rows = self._read_rows(link, message.rows)
        if rows is None:
            return
        if message.probe == self._snapshot:
            self.log.restart(self.host.commit.batch, message.previous, needs_snapshot=False)
        else:
            self.log.truncate(self.host.commit.batch, message.previous)
        self._replied_probe = self._snapshot = 0
        self.log.set_history(unpack_history(message.history))
        self.log.append(self.host.commit.batch, message.offset, rows, len(message.rows))
        self.host.commit.then(self.on_durable, link, self.epoch, message.offset)

    def _reply(
        self,
        link: PeerLink,
        result: peer.AppendAck.Result,
        offset: int = 0,
        probe: int = 0,
        position: peer.Position | None = None,
        keys: bytes = b"",
    ) -> None:
        ack = peer.AppendAck(
            slot=self.slot,
            epoch=self.epoch,
            offset=offset,
            result=result,
            position=position,
            probe=probe,
            keys=keys,
        )
        ack.incarnation = self.host.session.incarnation
        link.send("acks", ack)

    # --- Snapshots ------------------------------------------------------------------------------------------------

    def on_snapshot_part(self, link: PeerLink, message: peer.CopyRows) -> None:
        """A leader sent a part of a snapshot."""
        if message.epoch < self.epoch:
            self._reply(link, peer.AppendAck.STALE_EPOCH)
            return
        self.observe_epoch(message.epoch)
        if self.is_wiping:
            return
        if message.first and message.keeps_rows:
            if message.copy == self._replied_probe:
                self._snapshot, self._part, self._replied_probe = message.copy, 0, 0
                self._store_part(link, message)
        elif message.first:
            self._snapshot, self._part = message.copy, 0
            self.wipe(lambda: self._store_part(link, message), keeps_rows=message.HasField("span"))
        else:
            self._store_part(link, message)

    def _expects(self, message: peer.CopyRows) -> bool:
        return (message.epoch, message.copy, message.part) == (
            self.epoch,
            self._snapshot,
            self._part,
        )

    def _store_part(self, link: PeerLink, message: peer.CopyRows) -> None:
        if not self._expects(message) or (rows := self._read_rows(link, message.rows)) is None:
            return
        if message.digest and not has_same_rows(self.host.store, self.log.shard, message):
            self._reply_to_part(link, message, differs=True)
        elif message.HasField("span") and not message.digest:
            self._replace_rows(
                None, link, message, rows, deque(ranges_in(message.span, self.log.shard))
            )
        else:
            self._stage_part(link, message, rows)

    def _replace_rows(
        self,
        failure: Mq9Error | None,
        link: PeerLink,
        message: peer.CopyRows,
        rows: Rows,
        ranges: deque[KeyRange],
    ) -> None:
        """Delete the rows in `ranges` that the part does not have, in as many commits as that needs. Then stage the part."""
        if failure is not None or not self._expects(message):
            return
        left = _DELETED_ROWS_MAX
        while ranges and left > 0:
            table, start, stop = ranges.popleft()
            keys = self.host.store.keys(table, start, stop, _DELETED_ROWS_MAX)
            for key in keys:
                if key not in rows.get(table, ()):
                    self.host.commit.batch.delete(table, key)
                    left -= 1
            if len(keys) == _DELETED_ROWS_MAX:
                ranges.appendleft((table, keys[-1] + NEXT, stop))
        if ranges:
            self.host.commit.then(self._replace_rows, link, message, rows, ranges)
        else:
            self._stage_part(link, message, {} if message.has_only_keys else rows)

    def _stage_part(self, link: PeerLink, message: peer.CopyRows, rows: Rows) -> None:
        self._part = message.part + 1
        batch = self.host.commit.batch
        batch.update(rows)
        if message.offset:
            self.log.truncate(batch, self._common)
            self.log.restart(
                batch, message.offset, needs_snapshot=True, history=copy_history(self.epoch)
            )
        self.host.commit.then(self._on_part_durable, link, message)

    def _on_part_durable(
        self, failure: Mq9Error | None, link: PeerLink, message: peer.CopyRows
    ) -> None:
        if failure is None and (message.epoch, message.copy) == (self.epoch, self._snapshot):
            self._reply_to_part(link, message, differs=False)

    def _reply_to_part(self, link: PeerLink, message: peer.CopyRows, *, differs: bool) -> None:
        ack = peer.AppendAck(
            slot=self.slot, epoch=self.epoch, result=peer.AppendAck.PART_STORED, differs=differs
        )
        ack.probe, ack.offset, ack.incarnation = (
            message.copy,
            message.part,
            self.host.session.incarnation,
        )
        ack.has_no_later_rows = message.HasField("span") and not has_rows_after(
            self.host.store, self.log.shard, message.span
        )
        link.send("acks", ack)

    def invalidate(self) -> None:
        """The data here is damaged. Store that, so that this broker needs a snapshot even after a restart."""
        self._replied_probe = self._snapshot = 0
        self.log.restart(self.host.commit.batch, 0, needs_snapshot=True)
        self.host.commit.then(ignore_result)

    def wipe(
        self, then: Callable[[], None], *, forget: bool = False, keeps_rows: bool = False
    ) -> None:
        """Delete all data of the shard, in several commits, and call `then`. With `keeps_rows`, only its log and its counters.

        The first commit stores that the data is incomplete. With `forget`, the last one deletes this row too.
        """
        self.is_wiping, self._replied_probe = True, 0
        if forget:
            self._snapshot = 0
        self.log.restart(self.host.commit.batch, 0, needs_snapshot=True)
        self.host.commit.then(
            self._wipe_step, (Table.SLOT_LOG,) if keeps_rows else _WIPED_TABLES, then, forget
        )

    def _wipe_step(
        self,
        failure: Mq9Error | None,
        tables: Sequence[Table],
        then: Callable[[], None],
        forget: bool,
    ) -> None:
        if failure is not None or self._is_ended:
            self.is_wiping = False
            return
        batch = self.host.commit.batch
        room = _DELETED_ROWS_MAX
        for table in tables:
            keys = self.host.store.keys(table, *shard_range(self.log.shard), room) if room else []
            for key in keys:
                batch.delete(table, key)
            room -= len(keys)
        if room < _DELETED_ROWS_MAX:
            self.host.commit.then(self._wipe_step, tables, then, forget)
            return
        for slot in self.log.shard:
            batch.delete(Table.META, sequence_key(slot))
        if forget:
            self.log.erase(batch)
        self.is_wiping = False
        self.host.commit.then(lambda failure: None if failure else then())
