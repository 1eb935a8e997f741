"""The steps of backup_moment.py for a data directory on this machine.

To *hold* data is to keep one state of it readable while its server continues (`HeldData`). So a
broker pauses only until all parts hold their data, and the slow copy follows afterwards.
"""

import json
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

from broker_node.cluster.membership.disk_identity import CLUSTER_KEY, DISK_KEY
from broker_node.maintenance import directory_notes
from broker_node.maintenance.backup_moment import REPLY
from broker_node.storage import backup_age, records
from broker_node.storage.backup import BrokerCopier
from broker_node.storage.held_data import HeldData
from broker_node.storage.journal import Checkpoint, unfinished_checkpoint
from broker_node.storage.pause import POLL_S, PauseRequest
from meta_service.admission import MEMBER_KEY
from meta_service.change import holders
from meta_service.disk import check_rows
from meta_service.integrity import verified_payload
from meta_service.journal import unpack_entry
from meta_service.members_file import (
    RESTORED_MEMBERS_FILE,
    StoredMembers,
    encode_members,
    read_members_file,
)
from meta_service.stored_state import read_state
from mq9.common.config.limits import BACKUP_PAUSE_S_MAX
from mq9.errors import error

# The methods of `LocalPart` that a backup can call by their names, also from another release.
_STEPS: Final = (
    "is_broker",
    "pause",
    "hold_log",
    "resume",
    "disk_id",
    "find_gap",
    "store",
    "finish",
)
_REPLY_WAIT_S: Final = BACKUP_PAUSE_S_MAX / 2  # The other brokers are paused meanwhile.


class LocalPart:
    """Runs the steps of a backup for one data directory on this machine.

    `store` is called with this part and the id of the moment. It must call `copy`, and return a
    JSON value.
    """

    def __init__(
        self,
        directory: Path,
        store: Callable[[LocalPart, str], object],
        copier: BrokerCopier | None = None,
    ) -> None:
        self.data = HeldData(directory)
        self._copier = copier or BrokerCopier()
        self._has_metrics = self.data.is_broker and not self.data.is_backup
        if self._has_metrics:
            backup_age.note_attempt(directory)
        self._members = StoredMembers()  # Those that a meta node knew when its data was held.
        self._store = store
        self._request: PauseRequest | None = None
        # The checkpoint of the paused broker, or None if it has not confirmed a pause.
        self._checkpoint: Checkpoint | None = None

    def __call__(self, step: str, *arguments: object) -> Any:
        if step not in _STEPS:
            raise error(
                "INVALID_REQUEST",
                reason=f"this release does not know the step {step!r} of a backup",
            )
        return getattr(self, step)(*arguments)

    def is_broker(self) -> bool:
        return self.data.is_broker

    def hold(self) -> None:
        """Hold the present data, without a pause."""
        self.data.hold()
        # A node stores its members before the entries that rely on them, so they are read last.
        self._members = read_members_file(self.data.directory)
        if not self._members.lists:
            self._members = read_members_file(self.data.directory, RESTORED_MEMBERS_FILE)

    def pause(self) -> None:
        """Ask a broker to pause its commits, and hold its data.

        A broker that is stopped does not reply to the request.
        """
        directory = self.data.directory
        # If the disk is full or read-only, `resume` finds out whether the data has changed.
        with suppress(OSError):
            self._request = None if self.data.is_backup else PauseRequest(directory)
        is_paused = self._wait_for_pause()
        self._checkpoint = unfinished_checkpoint(directory) if is_paused else None
        # LMDB has all commits of a paused broker, so only the others need their journal.
        self.data.hold(with_journal=self._checkpoint is None)

    def _wait_for_pause(self) -> bool:
        """Wait for the broker's reply to the request, and return whether it has paused."""
        if self._request is None:
            return False
        until_s = time.monotonic() + _REPLY_WAIT_S
        may_be_running = unfinished_checkpoint(self.data.directory) is not None
        while may_be_running and self._request.is_waiting() and time.monotonic() < until_s:
            time.sleep(POLL_S)
        return self._request.is_paused()

    def resume(self) -> bool:
        """End the pause. Returns whether the data that is held is still that of the broker."""
        if self._request is not None and self._checkpoint is not None:
            # A broker that was killed cannot end its pause, but the next process writes another
            # checkpoint.
            is_unchanged = (
                self._request.is_paused()
                and unfinished_checkpoint(self.data.directory) == self._checkpoint
            )
        else:
            is_unchanged = self.data.is_unchanged()
        self._end_request()
        return is_unchanged

    def hold_log(self) -> list[int]:
        """Hold the data of a meta node.

        Returns the term and the index of its last entry; nothing while it joins.

        The newest log of a majority has all committed entries. This is also how Raft elects a
        leader.
        """
        self.hold()
        txn = self.data.txn
        node = txn.cursor(self.data.env.open_db(b"node", txn, create=False))
        journal = txn.cursor(self.data.env.open_db(b"journal", txn, create=False))
        is_member = node.set_key(MEMBER_KEY)
        if not is_member or not journal.last():
            return []
        _, index, term = unpack_entry(journal.key(), verified_payload(*journal.item()))
        return [term, index]

    def count_brokers(self) -> int:
        """How many brokers a meta node knows; 0 for a broker."""
        txn = self.data.txn
        if self.data.is_broker:
            return 0
        brokers = self.data.env.open_db(b"brokers", txn, create=False)
        return txn.stat(brokers)["entries"]

    def disk_id(self) -> str:
        """Return the id by which the meta service knows the directory of a broker."""
        row = self.data.meta_row(DISK_KEY)
        return records.verified_payload(DISK_KEY, row).hex() if row else ""

    def find_gap(self, disk_ids: list[str], meta_count: int) -> str:
        """Return what a backup of only these brokers' disks could lack, or an empty text.

        This part must be the newest of the `meta_count` meta nodes that take part.
        """
        members = max(map(len, self._members.lists), default=0)
        has_majority = 2 * meta_count > members
        if not has_majority:
            return f"only {meta_count} of {members} meta nodes take part"
        with TemporaryDirectory(prefix="mq9-backup-") as folder:
            self.data.copy(Path(folder))
            view = read_state(Path(folder)).view
        present = {name for name, each in view.brokers.items() if each.disk_id.hex() in disk_ids}
        lost = sum(
            present.isdisjoint(holders(slot)) for slot in view.slots.values() if slot.replicas
        )
        return f"the other brokers have no complete copy of {lost} slots" if lost else ""

    def finish(self) -> None:
        """Note for the broker's metrics that the whole backup is complete."""
        if self._has_metrics:
            backup_age.note_completion(self.data.directory)

    def store(self, moment: str) -> object:
        return self._store(self, moment)

    def copy(self, folder: Path) -> int:
        """Copy the held data to a new folder, read all its records, and return their feature level.

        Raises DATA_DAMAGED or STORAGE_FAILED.
        """
        if self.data.is_broker:
            is_member = self.data.meta_row(CLUSTER_KEY) is not None
            notes = directory_notes.OF_MEMBER if is_member else directory_notes.ALL
            directory_notes.copy_notes(self.data.directory, folder, notes)
            return self._copier.copy(self.data, folder)
        self.data.copy(folder)
        self.data.close()  # The server can use its free pages again.
        if self._members.lists:
            (folder / RESTORED_MEMBERS_FILE).write_bytes(encode_members(*self._members))
        return check_rows(folder)

    def close(self) -> None:
        self._end_request()
        self.data.close()

    def _end_request(self) -> None:
        if self._request is not None:
            self._request.close()
            self._request = None


def serve(part: LocalPart) -> None:
    """Run the steps from standard input until it ends, or the backup is complete."""
    for line in sys.stdin:
        try:
            step, *arguments = json.loads(line)
        except ValueError, TypeError:
            raise error(
                "INVALID_REQUEST", reason="--part is only for `mq9 cluster backup`"
            ) from None
        sys.stdout.write(f"{REPLY}{json.dumps(part(step, *arguments))}\n")
        sys.stdout.flush()
        if step == "finish":
            return
