"""Marks a restored data file, so that the broker recognizes clients from before the restore.

The broker uses the marks in `Mailbox`, consumers/resumption.py, commands/handlers/task_get.py and
membership/peer_status.py. See docs/design/storage.md#backups.
"""

from pathlib import Path
from typing import Final

import lmdb
import msgspec

from broker_node.cluster.membership.disk_identity import CLUSTER_KEY, MOMENT_KEY
from broker_node.installed import EXTENSIONS
from broker_node.mailbox.model import Definition, Restore
from broker_node.storage.format import COMMIT_KEY
from broker_node.storage.interface import Batch, Table
from broker_node.storage.layout import pack_u64
from broker_node.storage.lmdb_tables import existing_tables, read_commit_row, write_rows
from broker_node.storage.records import unpack_state, verified_payload, with_checksum
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import MAP_BYTES_INITIAL
from mq9.errors import error

# in one transaction
_STEP_MAILBOXES: Final = internal_bound("restoration.marks.step_mailboxes", 10_000)
_definitions: Final = msgspec.msgpack.Decoder(Definition)


def mark_restored(path: Path, moment: str, now_ms: int, *, skips_ids: bool = True) -> bool:
    """Mark a data file that no process uses, unless it is that of a meta node.

    Raises STORAGE_FAILED or DATA_DAMAGED.

    `moment` is the same for all brokers that fit together. Returns whether the file is that of a
    member of a cluster.
    """
    size = 4 * path.stat().st_size + MAP_BYTES_INITIAL
    try:
        with lmdb.Environment(
            str(path), subdir=False, lock=False, sync=False, map_size=size, max_dbs=len(Table)
        ) as env:
            tables = existing_tables(env)
            return bool(tables) and _mark(
                env, tables, moment, now_ms, 1000 * now_ms if skips_ids else 0
            )
    except lmdb.Error as failure:
        raise error("STORAGE_FAILED", reason=f"{path}: {failure}") from failure


def _mark(
    env: lmdb.Environment, tables: list[lmdb._Database], moment: str, now_ms: int, floor: int
) -> bool:
    start, has_more, is_member = b"\0", True, False
    while has_more:
        with env.begin(write=True) as txn:
            batch, rows = Batch(), txn.cursor(tables[Table.MAILBOX])
            has_more = rows.set_range(start)
            while has_more and len(batch) < _STEP_MAILBOXES:
                key, row = rows.item()
                definition = _definitions.decode(verified_payload(key, row))
                state_key = pack_u64(definition.mailbox)
                state = txn.get(state_key, db=tables[Table.STATE])
                last_id = unpack_state(state_key, state).last_id if state else 0
                restore = Restore(last_id, now_ms, floor if _may_skip_ids(definition) else 0)
                marked = msgspec.structs.replace(definition, restore=restore)
                batch.put(Table.MAILBOX, key, with_checksum(key, msgspec.msgpack.encode(marked)))
                has_more, start = rows.next(), rows.key()
            if is_member := txn.get(CLUSTER_KEY, db=tables[Table.META]) is not None:
                batch.put(Table.META, MOMENT_KEY, with_checksum(MOMENT_KEY, moment.encode()))
            write_rows(
                txn, tables, batch, read_commit_row(txn.get(COMMIT_KEY, db=tables[Table.META]))[1]
            )
    return is_member


def _may_skip_ids(definition: Definition) -> bool:
    """The extension decides about a stream or a hidden mailbox.

    Without it, the ids continue without a gap.
    """
    is_of_extension = definition.stream or definition.is_hidden
    return not is_of_extension or any(each.may_skip_ids(definition) for each in EXTENSIONS)
