"""Counts the mailboxes and bytes of each account, and decides whether it may have more.

The account of a mailbox is the user that created it or, without access control, the network of
this client. The empty account is not counted. The numbers exist at three levels:

    `ShardAccounts`            for each slot of a partition, stored in the table ACCOUNT
    `Accounts`                 the sums over the slots that this broker serves
    `QuotaUse` (quota_use.py)  the sums over the whole cluster

An account with a quota is limited by that. One without a quota gets a share of what the other
accounts leave (mq9/common/base/shares.py).
"""

import logging
from collections import defaultdict
from collections.abc import Callable
from math import inf
from typing import Final

import msgspec

from broker_node.access.control import AccessControl
from broker_node.access.rules.principal import Principal
from broker_node.access.rules.quotas import Terms
from broker_node.mailbox.quota_use import QuotaUse, ResourceUse
from broker_node.storage.interface import Batch, Store, StoreStat, Table
from broker_node.storage.layout import account_key, shard_range
from broker_node.storage.records import verified_payload, with_checksum
from mq9.common.base.shares import Shares, share_of_one
from mq9.errors import StorageError, error

log = logging.getLogger("mq9.quotas")

# A smaller change of the bytes is not written, and a crash loses it. So few commits need the row.
_UNSAVED_BYTES_MAX: Final = 1 << 20

AccountInSlot = tuple[str, int]  # a single server has only the slot 0


class AccountRow(msgspec.Struct, array_like=True):
    """An ACCOUNT row. Stored as a msgpack array: append fields with defaults, never reorder."""

    name: str
    groups: tuple[str, ...] = ()  # of the user when it last created a mailbox
    mailboxes: int = 0
    size_bytes: int = 0  # of all messages in these mailboxes

    def add(self, mailboxes: int, size_bytes: int) -> None:
        self.mailboxes += mailboxes
        self.size_bytes += size_bytes


_rows: Final = msgspec.msgpack.Decoder(AccountRow)


class Accounts:
    """The sums of all accounts on this broker."""

    def __init__(self, terms_of: Callable[[Principal], Terms], mailboxes_max: int) -> None:
        # The accounts that may store no more messages and agents, with the code of their error:
        # LIMIT_EXCEEDED at a quota, and STORAGE_FULL above a share of the disk.
        self.full: dict[str, str] = {}
        # For full accounts without a quota: the bytes beyond their share of the disk.
        self.above_share: dict[str, int] = {}
        self.quotas = QuotaUse(terms_of, self.full)
        self.on_tick: Callable[[], None] = lambda: None  # a cluster sends its reports then
        self._mailboxes = Shares(mailboxes_max)
        self._sums: dict[str, AccountRow] = {}
        self._changed: set[str] = set()  # since the last `update`
        self._size_bytes = 0  # of all accounts

    def check_mailboxes(self, account: Principal) -> None:
        """Raise LIMIT_EXCEEDED if the account may not create a mailbox."""
        remaining = self.quotas.remaining(account, "mailboxes")
        if remaining == inf:  # Without a quota, the account has a share of the broker's limit.
            if self._mailboxes.has_capacity(account.name):
                return
            limit = str(self._mailboxes.of(account.name))
        elif remaining > 0:
            return
        else:
            limit = "the quota of"
        reason = f"{limit} mailboxes of {account.name}; retry when one is removed or has expired"
        raise error("LIMIT_EXCEEDED", reason=reason)

    def add(self, row: AccountRow, mailboxes: int, size_bytes: int) -> None:
        """Add mailboxes and bytes to the sums of the account that `row` names."""
        name = row.name
        total = self._sums.get(name)
        if total is None:
            total = self._sums[name] = AccountRow(name)
        groups = frozenset(row.groups if mailboxes > 0 else ())
        self.quotas.add(Principal(name, groups), ResourceUse(0, mailboxes, size_bytes))
        total.add(mailboxes, size_bytes)
        if mailboxes:
            self._mailboxes.add(name, mailboxes)
        self._size_bytes += size_bytes
        self._changed.add(name)

    def add_bytes(self, account: str, difference: int) -> None:
        """Add bytes to the sums of an account, without a change of any row.

        The bytes of agents are in no row, because they are counted when the agents are loaded.
        """
        if not (account and difference):
            return
        total = self._sums.get(account)
        if total is None:
            total = self._sums[account] = AccountRow(account)
        self.quotas.add_bytes(account, difference)
        total.size_bytes += difference
        self._size_bytes += difference
        self._changed.add(account)

    def update(self, stat: StoreStat) -> None:
        """Find the accounts without a quota that use more than their share of the disk `stat`."""
        self.quotas.tick()
        self.on_tick()
        total_bytes = max(self._size_bytes, 1)
        self.above_share.clear()
        for name in self._changed | (self.full.keys() & self._sums.keys()):
            row = self._sums[name]
            # Rows need more space than their content, so scale the content to the store's size.
            used_bytes = row.size_bytes * stat.used_bytes // total_bytes
            share = share_of_one(stat.capacity_bytes, stat.used_bytes - used_bytes)
            is_full = used_bytes > share and not self.quotas.has_byte_quota(name)
            if is_full:
                self.full[name] = "STORAGE_FULL"
                self.above_share[name] = int(used_bytes - share)
            elif self.full.get(name) == "STORAGE_FULL":
                del self.full[name]
            if not (row.mailboxes or row.size_bytes or is_full):
                del self._sums[name]
        self._changed.clear()


def open_accounts(access: AccessControl, mailboxes_max: int) -> Accounts:
    """Return accounts whose quotas follow the access document."""
    accounts = Accounts(access.terms_of, mailboxes_max)
    access.on_new_quotas = accounts.quotas.on_new_terms
    return accounts


class ShardAccounts:
    """The accounts in the slots of one partition."""

    def __init__(self, accounts: Accounts, store: Store, shard: range | None) -> None:
        self._accounts = accounts
        self._store = store
        self._shard = shard
        self._rows: dict[AccountInSlot, AccountRow] = {}
        # The bytes in the stored rows, which can lag behind by _UNSAVED_BYTES_MAX.
        self._saved_bytes: dict[AccountInSlot, int] = defaultdict(int)
        self._unsaved: set[AccountInSlot] = set()  # the rows for the open batch
        self.load()

    def load(self) -> None:
        """Read the rows: at the start, and after a commit has failed."""
        self._subtract()
        self._rows.clear()
        self._saved_bytes.clear()
        self._unsaved.clear()
        for key, value in self._store.scan(Table.ACCOUNT, *shard_range(self._shard), 1 << 62):
            try:
                row = _rows.decode(verified_payload(key, value))
            except StorageError as failure:
                # Corruption is no reason to reject all clients. The account may merely use more.
                log.warning("damaged record of a quota: %s; run `mq9 verify`", failure.text)
                continue
            account = row.name, int.from_bytes(key[:2])
            self._rows[account] = row
            self._saved_bytes[account] = row.size_bytes
            self._accounts.add(row, row.mailboxes, row.size_bytes)

    def add_mailbox(self, account: Principal, slot: int) -> None:
        """Count a new mailbox of the account. Raises LIMIT_EXCEEDED if it has too many."""
        if account.name:
            self._accounts.check_mailboxes(account)
            row = self._row((account.name, slot))
            # The broker creates some mailboxes without knowing the groups of their user.
            row.groups = tuple(account.groups) or row.groups
            self.add((account.name, slot), 1, 0)

    def adopt(self, source: ShardAccounts, account: AccountInSlot, size_bytes: int) -> None:
        """Count a mailbox that moves here from the other store, which needs no further quota."""
        if (known := source._rows.get(account)) is not None:
            self._row(account).groups = known.groups
        self.add(account, 1, size_bytes)

    def _row(self, account: AccountInSlot) -> AccountRow:
        return self._rows.setdefault(account, AccountRow(account[0]))

    def add(self, account: AccountInSlot, mailboxes: int, size_bytes: int) -> None:
        """Count mailboxes of an account, with their bytes. Negative numbers remove them."""
        if account[0]:
            row = self._row(account)
            row.add(mailboxes, size_bytes)
            self._accounts.add(row, mailboxes, size_bytes)
            self._unsaved.add(account)

    def add_bytes(self, more_bytes: dict[AccountInSlot, int]) -> None:
        """Count the bytes of one commit, which can change mailboxes in many slots."""
        sums: dict[str, int] = defaultdict(int)
        for account, size_bytes in more_bytes.items():
            name = account[0]
            if not name:
                continue
            row = self._rows.get(account) or self._row(account)  # `_row` allocates a default.
            row.size_bytes += size_bytes
            sums[name] += size_bytes
            unsaved_bytes = row.size_bytes - self._saved_bytes[account]
            if not -_UNSAVED_BYTES_MAX <= unsaved_bytes <= _UNSAVED_BYTES_MAX:
                self._unsaved.add(account)
        for name, size_bytes in sums.items():
            self._accounts.add_bytes(name, size_bytes)

    def save_all(self) -> None:
        """Let `write` store small changes too."""
        self._unsaved.update(self._rows)

    def write(self, batch: Batch) -> None:
        """Put the changed rows into the open batch."""
        for account in self._unsaved:
            row = self._rows[account]
            key = account_key(*account)
            if row.mailboxes > 0:
                batch.put(Table.ACCOUNT, key, with_checksum(key, msgspec.msgpack.encode(row)))
                self._saved_bytes[account] = row.size_bytes
            else:
                batch.delete(Table.ACCOUNT, key)
                self._accounts.add(row, -row.mailboxes, -row.size_bytes)
                del self._rows[account]
                self._saved_bytes.pop(account, None)
        self._unsaved.clear()

    def close(self) -> None:
        """Subtract the slots of this partition from the sums of the broker.

        The last commits still change rows. They go to throwaway sums without limits.
        """
        self._subtract()
        self._accounts = Accounts(lambda _: Terms(), 1 << 62)
        for row in self._rows.values():
            self._accounts.add(row, row.mailboxes, row.size_bytes)

    def _subtract(self) -> None:
        for row in self._rows.values():
            self._accounts.add(row, -row.mailboxes, -row.size_bytes)
