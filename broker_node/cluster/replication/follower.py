"""Follows one shard: stores what the leader sends, in order, and acknowledges it when durable.

    message     is accepted if                                  reply when durable  otherwise
    entry       it follows the log, and the data is complete    ACCEPTED            MISMATCH
    probe       always                                          PROBED
    repair      it follows the last PROBED, or a snapshot       ACCEPTED            MISMATCH
    first part  the data of the shard is not being deleted,     PART_STORED         no reply
                and, if it keeps the rows, it follows a probe
    other part  it is the next part of the same snapshot        PART_STORED         no reply
    digest      the same, and the rows here have this digest    PART_STORED         with `differs`
    any         its epoch is not older than the newest known                        STALE_EPOCH
    any         this release knows the tables of its rows                           FAILED

After MISMATCH, or without a reply, the leader sends a probe.

A repair is computed from the position in the reply to a probe, and is right only for that position.
So it carries the number of the probe, and whatever changes the log makes that number invalid.

tests/cluster/scenarios shows, as text that the tests run, how a follower undoes an entry that only
it has.
"""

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
from meta_service.api.v1 import peer_pb2 as peer
from mq9.common.config.bounds import internal_bound
from mq9.errors import Mq9Error, StorageError

log = logging.getLogger("mq9.cluster")

_DELETED_ROWS_MAX: Final = internal_bound("cluster.follower.deleted_rows", 5000)  # in one commit
_ACCEPTED: Final = peer.AppendAck.ACCEPTED
_KNOWN_TABLES: Final = frozenset(range(TABLE_COUNT))
_WIPED_TABLES: Final = (*SLOT_TABLES, Table.SLOT_LOG)


class Follower:
    """The replica of one shard that this broker does not lead."""

    def __init__(self, host: Host, shard_log: ShardLog, epoch: int) -> None:
        self.host = host
        self.log = shard_log
        self.slot = shard_log.slot
        # The newest epoch that this broker knows. It never decreases.
        self.epoch = max(epoch, shard_log.epoch)
        # The newest version of the shard in which a leader has sent something to this broker.
        self.ver = 0
        self.is_wiping = False  # The data of the shard is being deleted.
        # The number of the last answered probe, or 0 once that reply is obsolete.
        self._replied_probe = 0
        self._probed_common_offset = 0  # the common point in that reply
        self._is_ended = False
        self._snapshot_number = 0  # of the snapshot that is being received, or 0
        self._next_part = 0
        self._has_logged_newer_release = False

    def observe_epoch(self, epoch: int) -> None:
        """Note that a broker leads in `epoch`. A newer epoch ends any repair or snapshot."""
        if epoch > self.epoch:
            self.epoch = epoch
            self._replied_probe = self._snapshot_number = 0

    def end(self) -> None:
        """Stop replying and writing, because the shard was split or merged."""
        self._is_ended = True
        self.observe_epoch(self.epoch + 1)

    # --- Entries ----------------------------------------------------------------------------------

    def on_append(self, link: PeerLink, message: peer.Append) -> None:
        """Process an entry, a repair or a probe."""
        epoch, ver = message.epoch, message.ver
        # Most messages have the known epoch and version, and save the call.
        has_news = epoch != self.epoch or ver > self.ver
        if has_news and not self._accept_leader(link, epoch, ver):
            return
        if message.repair:
            self._apply_repair(link, message)
        elif message.probe:
            self._replied_probe = 0
            self.host.commit.then(self._reply_to_probe, link, message)
        else:
            self._stage_entry(link, message.offset, message.rows)

    def _accept_leader(self, link: PeerLink, epoch: int, ver: int) -> bool:
        """Adopt the leader's epoch and version. A replaced leader gets STALE_EPOCH, and False."""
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
            return
        rows = self._read_rows(link, data)
        if rows is None:
            return
        self._replied_probe = 0
        if shard_log.epoch < self.epoch:
            shard_log.begin_epoch(self.epoch)
        shard_log.append(self.host.commit.batch, offset, rows, len(data))
        self.host.commit.then(self.on_durable, link, self.epoch, offset)

    def _read_rows(self, link: PeerLink, data: bytes) -> Rows | None:
        """Return the rows of a message, or None after rejecting them."""
        rows = decode_rows(data)
        if _KNOWN_TABLES.issuperset(rows):
            return rows
        self._reject_tables(link)
        return None

    def _reject_tables(self, link: PeerLink) -> None:
        """Reject a table of a newer release. The leader continues without this replica."""
        if not self._has_logged_newer_release:
            self._has_logged_newer_release = True
            log.error(
                "slot %d: %s runs a newer release and sends unknown data: upgrade this broker",
                self.slot,
                link.node,
            )
        self._reply(link, peer.AppendAck.FAILED)

    def on_durable(self, failure: Mq9Error | None, link: PeerLink, epoch: int, offset: int) -> None:
        """Reply to an entry or a repair, whose commit has ended."""
        if epoch != self.epoch:
            return  # Another broker leads by now, and will send a probe.
        if failure is not None:
            self._reply(link, peer.AppendAck.FAILED)
            return
        # This runs for each entry, so it sets only the fields that it needs, unlike `_reply`.
        ack = peer.AppendAck(
            slot=self.slot,
            epoch=epoch,
            offset=offset,
            result=_ACCEPTED,
            incarnation=self.host.session.incarnation,
        )
        # All acknowledgements of this commit share one write, before the next commit can begin.
        link.is_flush_due = True
        self.host.commit.after_completions[link.flush] = None
        link.send("acks", ack)

    def _reply_to_probe(self, failure: Mq9Error | None, link: PeerLink, probe: peer.Append) -> None:
        """Report the position of the log, now that everything before the probe is durable.

        If the log has entries that the leader lacks, the reply has their keys. The leader's repair
        then undoes these entries by overwriting the keys with its own values.
        """
        if failure is not None or probe.epoch != self.epoch:
            return
        position = peer.Position(
            offset=self.log.last,
            log_start=self.log.log_start,
            needs_snapshot=self.log.needs_snapshot or self.is_wiping,
            knows_spans=True,  # A leader of release 0.11 reads this.
            copy=self._snapshot_number,
            part=self._next_part,
        )
        position.history.extend(pack_history(self.log.history))
        common = common_point(
            self.log.history, self.log.last, unpack_history(probe.history), probe.offset
        )
        if common + 1 < self.log.log_start:
            position.needs_snapshot = True  # The log no longer contains all of the keys.
        keys = b""
        if common < self.log.last and not position.needs_snapshot:
            try:
                diverged_keys, _ = self.log.keys_after(common)
                keys = encode(diverged_keys)
            except StorageError:
                position.needs_snapshot = True
        self._replied_probe = probe.probe
        self._probed_common_offset = common
        self._reply(link, peer.AppendAck.PROBED, common, probe.probe, position, keys)

    def _apply_repair(self, link: PeerLink, message: peer.Append) -> None:
        """Stage a repair, which ends a snapshot or replaces the entries after the common point."""
        number = message.probe
        is_expected = number != 0 and number in (self._replied_probe, self._snapshot_number)
        if not is_expected or self.is_wiping:
            self._reply(link, peer.AppendAck.MISMATCH, self.log.last)
            return
        rows = self._read_rows(link, message.rows)
        if rows is None:
            return
        if number == self._snapshot_number:
            self.log.restart(self.host.commit.batch, message.previous, needs_snapshot=False)
        else:
            self.log.truncate(self.host.commit.batch, message.previous)
        self._replied_probe = self._snapshot_number = 0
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

    # --- Snapshots --------------------------------------------------------------------------------

    def on_snapshot_part(self, link: PeerLink, message: peer.CopyRows) -> None:
        """Process a part of a snapshot. Before the first one, the log is marked as incomplete."""
        if message.epoch < self.epoch:
            self._reply(link, peer.AppendAck.STALE_EPOCH)
            return
        self.observe_epoch(message.epoch)
        if self.is_wiping:
            return
        if not message.first:
            self._store_part(link, message)
        elif message.keeps_rows:
            # Only changes follow. Like a repair, they are right only for the reported position.
            if message.copy == self._replied_probe:
                self._snapshot_number, self._next_part = message.copy, 0
                self._replied_probe = 0
                self._store_part(link, message)
        else:
            # Spans replace the rows one range at a time.
            self._snapshot_number, self._next_part = message.copy, 0
            self.wipe(lambda: self._store_part(link, message), keeps_rows=True)

    def _expects(self, message: peer.CopyRows) -> bool:
        """Whether this is the next part of the snapshot that is being received."""
        expected = self.epoch, self._snapshot_number, self._next_part
        return (message.epoch, message.copy, message.part) == expected

    def _store_part(self, link: PeerLink, message: peer.CopyRows) -> None:
        if not self._expects(message):
            return
        rows = self._read_rows(link, message.rows)
        if rows is None:
            return
        if message.digest:
            if has_same_rows(self.host.store, self.log.shard, message):
                self._stage_part(link, message, rows)
            else:
                self._reply_to_part(link, message, differs=True)
        elif message.HasField("span"):
            ranges = deque(ranges_in(message.span, self.log.shard))
            self._replace_rows(None, link, message, rows, ranges)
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
        """Delete the rows in `ranges` that the part does not have, and then stage the part.

        If the deletions need several commits, this method is also their completion.
        """
        if failure is not None or not self._expects(message):
            return
        deletions_left = _DELETED_ROWS_MAX
        while ranges and deletions_left > 0:
            table, start, stop = ranges.popleft()
            keys = self.host.store.keys(table, start, stop, _DELETED_ROWS_MAX)
            for key in keys:
                if key not in rows.get(table, ()):
                    self.host.commit.batch.delete(table, key)
                    deletions_left -= 1
            if len(keys) == _DELETED_ROWS_MAX:  # The range may have more keys.
                ranges.appendleft((table, keys[-1] + NEXT, stop))
        if ranges:
            self.host.commit.then(self._replace_rows, link, message, rows, ranges)
        else:
            self._stage_part(link, message, {} if message.has_only_keys else rows)

    def _stage_part(self, link: PeerLink, message: peer.CopyRows, rows: Rows) -> None:
        self._next_part = message.part + 1
        batch = self.host.commit.batch
        batch.update(rows)
        if message.offset:
            # All tables are here. Store how far the copy has got, so that the leader of this epoch
            # can continue with the later changes even after a restart of this broker.
            self.log.truncate(batch, self._probed_common_offset)
            self.log.restart(
                batch, message.offset, needs_snapshot=True, history=copy_history(self.epoch)
            )
        self.host.commit.then(self._on_part_durable, link, message)

    def _on_part_durable(
        self, failure: Mq9Error | None, link: PeerLink, message: peer.CopyRows
    ) -> None:
        if failure is None and (message.epoch, message.copy) == (self.epoch, self._snapshot_number):
            self._reply_to_part(link, message, differs=False)

    def _reply_to_part(self, link: PeerLink, message: peer.CopyRows, *, differs: bool) -> None:
        ack = peer.AppendAck(
            slot=self.slot,
            epoch=self.epoch,
            result=peer.AppendAck.PART_STORED,
            differs=differs,
            probe=message.copy,  # These two fields identify the part.
            offset=message.part,
            incarnation=self.host.session.incarnation,
        )
        if message.HasField("span"):
            # If there are no later rows to compare, the leader can stop sending digests.
            has_later_rows = has_rows_after(self.host.store, self.log.shard, message.span)
            ack.has_no_later_rows = not has_later_rows
        link.send("acks", ack)

    def invalidate(self) -> None:
        """Mark the data as corrupt, so that this broker needs a snapshot even after a restart."""
        self._replied_probe = self._snapshot_number = 0
        self.log.restart(self.host.commit.batch, 0, needs_snapshot=True)
        self.host.commit.then(ignore_result)

    def wipe(
        self, then: Callable[[], None], *, forget: bool = False, keeps_rows: bool = False
    ) -> None:
        """Delete all data of the shard, in several commits, and then call `then`.

        With `keeps_rows`, only the log and the counters go. The first commit stores that the data
        is incomplete, so that a crash in between is safe. With `forget`, the last commit deletes
        this mark too, and the broker has no trace of the shard left.
        """
        self.is_wiping = True
        self._replied_probe = 0
        if forget:
            self._snapshot_number = 0
        self.log.restart(self.host.commit.batch, 0, needs_snapshot=True)
        tables = (Table.SLOT_LOG,) if keeps_rows else _WIPED_TABLES
        self.host.commit.then(self._wipe_step, tables, then, forget)

    def _wipe_step(
        self,
        failure: Mq9Error | None,
        tables: Sequence[Table],
        then: Callable[[], None],
        forget: bool,
    ) -> None:
        """Stage the next deletions. The step that finds no more rows ends the wipe."""
        if failure is not None or self._is_ended:
            self.is_wiping = False
            return
        batch = self.host.commit.batch
        deleted = 0
        for table in tables:
            if deleted == _DELETED_ROWS_MAX:
                break
            start, stop = shard_range(self.log.shard)
            keys = self.host.store.keys(table, start, stop, _DELETED_ROWS_MAX - deleted)
            for key in keys:
                batch.delete(table, key)
            deleted += len(keys)
        if deleted:
            self.host.commit.then(self._wipe_step, tables, then, forget)
            return

        for slot in self.log.shard:
            batch.delete(Table.META, sequence_key(slot))
        if forget:
            self.log.erase(batch)
        self.is_wiping = False
        self.host.commit.then(lambda failure: None if failure else then())
