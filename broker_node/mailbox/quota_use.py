"""Tracks how much of its quota each account uses: on all brokers, and together with its tenant.

accounts.py adds what this broker has, and cluster/routing/quota_reports.py what the others have.
Each broker decides alone, from its own use and the latest reports, so a limit can be exceeded by
what has not been reported yet. To keep that small, a change is reported at once if it concerns
connections or mailboxes, or if its bytes are a noticeable part of the remaining capacity. Other
changes wait for the next tick. See docs/design/access.md#quotas.

A change is noticeable from a sixteenth of the remaining capacity on. When a link closes, the
connections of that broker stop counting, and its mailboxes count until others lead them.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from math import inf
from typing import Final, Literal, NamedTuple

import msgspec

from broker_node.access.rules.principal import Principal
from broker_node.access.rules.quotas import NO_QUOTA, Quota, Terms
from mq9.common.config.limits import QUOTA_REPORT_PARTS, TRIM_FRACTION

Measure = Literal["connections", "mailboxes", "bytes"]  # the fields of `Quota`

_EXCEEDED: Final = "LIMIT_EXCEEDED"


class ResourceUse(msgspec.Struct, array_like=True):
    """What an account or a tenant uses. Sent as a msgpack array: append fields with defaults."""

    connections: int = 0
    mailboxes: int = 0
    bytes: int = 0
    unread_bytes: int = 0  # Only brokers of level 12 and below set it. It holds its position.

    def add(self, other: ResourceUse, sign: int = 1) -> None:
        """Add another use to this one, or subtract it if `sign` is -1."""
        self.connections += sign * other.connections
        self.mailboxes += sign * other.mailboxes
        self.bytes += sign * other.bytes


class QuotaReport(msgspec.Struct, array_like=True):
    """What an account has on one broker. Brokers send it: append fields with defaults."""

    name: str
    groups: frozenset[str]
    use: ResourceUse


class ByteQuota(NamedTuple):
    """A quota of bytes, and the accounts that share it."""

    owner: str  # "tenant NAME" or "user NAME"
    limit_bytes: int
    accounts: list[str]


class Fill(NamedTuple):
    """How much of a limit is in use."""

    used_bytes: int
    limit_bytes: int

    def above(self, fraction: float) -> int:
        """Return the bytes in use beyond this fraction of the limit; negative if below it."""
        return self.used_bytes - int(self.limit_bytes * fraction)


_NOTHING: Final = ResourceUse()


@dataclass(slots=True, eq=False)
class _Tenant:
    """The accounts that share a quota."""

    quota: Quota
    use: ResourceUse = field(default_factory=ResourceUse)
    accounts: set[_Account] = field(default_factory=set)


@dataclass(slots=True, eq=False)
class _Account:
    """One account, with its quota and its use."""

    user: Principal
    quota: Quota = NO_QUOTA
    tenant: _Tenant | None = None
    here: ResourceUse = field(default_factory=ResourceUse)  # on this broker
    use: ResourceUse = field(default_factory=ResourceUse)  # on all brokers
    reported: ResourceUse = field(
        default_factory=ResourceUse
    )  # `here`, as the other brokers know it

    def remaining(self, measure: Measure) -> float:
        """Return how much more the account may have, within its own quota and its tenant's.

        A higher limit of the user also raises that of its tenant, but only for this user.
        """
        own_limit: float = getattr(self.quota, measure)
        own_remaining: float = own_limit - getattr(self.use, measure)
        if self.tenant is None:
            return own_remaining
        tenant_limit: float = getattr(self.tenant.quota, measure)
        if tenant_limit == inf:
            return own_remaining
        tenant_remaining = max(own_limit, tenant_limit) - int(getattr(self.tenant.use, measure))
        return min(own_remaining, tenant_remaining)


class QuotaUse:
    """The use and the quotas of all accounts and tenants, as one broker knows them."""

    def __init__(self, terms_of: Callable[[Principal], Terms], full: dict[str, str]) -> None:
        """Accounts at their quota of bytes are kept in `full`, with the code of their error."""
        # Called when the other brokers need `take_reports` before the next tick.
        self.on_urgent: Callable[[], None] = lambda: None
        self.crowded: set[str] = set()  # accounts whose finished tasks should give way
        self._terms_of = terms_of
        self._full = full
        self._accounts: dict[str, _Account] = {}
        self._tenants: dict[str, _Tenant] = {}
        self._changed: set[_Account] = set()  # since the last tick
        self._unreported: set[_Account] = set()
        self._of_others: dict[str, dict[str, ResourceUse]] = {}  # by broker and account

    def remaining(self, user: Principal, measure: Measure) -> float:
        """Return how much more the account may have, or `inf` without such a quota."""
        return self._account(user).remaining(measure) if user.name else inf

    def note(self, user: Principal) -> None:
        """Register a user that may be new to this broker, so that `full` is right about it."""
        if user.name:
            self._account(user)

    def fill_of(self, name: str) -> Fill | None:
        """Return the use of an account's quota of bytes, or None if it has no such quota."""
        account = self._accounts.get(name)
        if account is None or account.quota.bytes == inf:
            return None
        limit = int(account.quota.bytes)
        return Fill(limit - int(account.remaining("bytes")), limit)

    def has_byte_quota(self, name: str) -> bool:
        """Return whether a known account has a quota of bytes."""
        return name in self._accounts and self._accounts[name].quota.bytes < inf

    def used_above(self, part: float) -> Iterator[ByteQuota]:
        """Yield the quotas of bytes of which the cluster uses at least this part."""
        for name, tenant in self._tenants.items():
            if tenant.use.bytes >= part * tenant.quota.bytes:
                yield ByteQuota(
                    f"tenant {name}",
                    int(tenant.quota.bytes),
                    [each.user.name for each in tenant.accounts],
                )
        for name, account in self._accounts.items():
            is_own = account.tenant is None or account.quota.bytes != account.tenant.quota.bytes
            if is_own and account.use.bytes >= part * account.quota.bytes:
                yield ByteQuota(f"user {name}", int(account.quota.bytes), [name])

    def add(self, user: Principal, more: ResourceUse) -> None:
        """Add to an account's use on this broker. `user` needs its groups only the first time."""
        if user.name:
            account = self._account(user)
            account.here.add(more)
            if account.quota != NO_QUOTA:
                self._unreported.add(account)
            self._count(account, more)

    def add_bytes(self, name: str, size_bytes: int) -> None:
        """Like `add`, for the bytes of a commit. Without a quota, only two sums change."""
        account = self._accounts.get(name)
        if account is None or account.tenant is not None or account.quota != NO_QUOTA:
            self.add(Principal(name, frozenset()), ResourceUse(bytes=size_bytes))
            return
        account.here.bytes += size_bytes
        account.use.bytes += size_bytes
        self._changed.add(account)

    def _account(self, user: Principal) -> _Account:
        """Return the account of a user, with the terms for the groups that it now has."""
        account = self._accounts.get(user.name)
        if account is None:
            account = self._accounts[user.name] = _Account(user)
            self._apply_terms(account)
        elif user.groups and user.groups != account.user.groups:
            account.user = user
            self._apply_terms(account)
        return account

    def _apply_terms(self, account: _Account) -> None:
        """Give an account the quota and the tenant that the access document names for it."""
        terms = self._terms_of(account.user)
        if account.tenant is not None:
            account.tenant.accounts.remove(account)
            account.tenant.use.add(account.use, -1)
        account.quota, account.tenant = terms.quota, None
        if terms.tenant:
            tenant = account.tenant = self._tenants.setdefault(terms.tenant, _Tenant(terms.shared))
            tenant.quota = terms.shared
            tenant.accounts.add(account)
            tenant.use.add(account.use)
        self._changed.add(account)
        self._update_status(account)

    def _count(self, account: _Account, more: ResourceUse) -> None:
        """Add to the use of an account and of its tenant in the cluster."""
        account.use.add(more)
        self._changed.add(account)
        tenant = account.tenant
        if tenant is not None:
            was_full = tenant.use.bytes >= tenant.quota.bytes
            tenant.use.add(more)
            is_full = tenant.use.bytes >= tenant.quota.bytes
            if is_full != was_full:
                for member in tenant.accounts:
                    self._update_status(member)
        if account.quota != NO_QUOTA:
            self._update_status(account)

    def _update_status(self, account: _Account) -> None:
        """Decide whether an account is full or crowded, and whether its report is urgent."""
        name, here, reported = account.user.name, account.here, account.reported
        remaining = account.remaining("bytes")
        if remaining <= 0:
            self._full[name] = _EXCEEDED
        elif self._full.get(name) == _EXCEEDED:
            del self._full[name]
        if remaining < account.quota.bytes * (1 - TRIM_FRACTION):
            self.crowded.add(name)
        else:
            self.crowded.discard(name)

        if account not in self._unreported:
            return
        has_new_counts = (
            here.connections != reported.connections or here.mailboxes != reported.mailboxes
        )
        unreported_bytes = abs(here.bytes - reported.bytes)
        if has_new_counts or unreported_bytes * QUOTA_REPORT_PARTS > remaining:
            self.on_urgent()

    def on_new_terms(self) -> None:
        """Apply a changed access document to all accounts."""
        for account in self._accounts.values():
            self._apply_terms(account)
            if account.quota != NO_QUOTA or account.reported != _NOTHING:
                self._unreported.add(account)
        self.tick()
        self.on_urgent()

    def tick(self) -> None:
        """Update all accounts of the tenants that have changed, and forget unused accounts."""
        changed, self._changed = self._changed, set()
        tenants = {account.tenant for account in changed if account.tenant is not None}
        for tenant in tenants:
            for account in tenant.accounts:
                self._update_status(account)
        for account in changed:
            if account.use == account.here == account.reported == _NOTHING:
                self._forget(account)
        if changed:
            self._tenants = {
                name: tenant for name, tenant in self._tenants.items() if tenant.accounts
            }

    def _forget(self, account: _Account) -> None:
        del self._accounts[account.user.name]
        self._unreported.discard(account)
        self.crowded.discard(account.user.name)
        if self._full.get(account.user.name) == _EXCEEDED:
            del self._full[account.user.name]
        if account.tenant is not None:
            account.tenant.accounts.remove(account)

    # --- In a cluster -----------------------------------------------------------------------------

    def take_reports(self) -> list[QuotaReport]:
        """Return a report for each account whose use here has changed since the last call."""
        accounts, self._unreported = self._unreported, set()
        reports = []
        for account in accounts:
            use = (
                ResourceUse()
                if account.quota == NO_QUOTA
                else msgspec.structs.replace(account.here)
            )
            if use != account.reported:
                account.reported = use
                self._changed.add(account)
                reports.append(QuotaReport(*account.user, use))
        return reports

    def all_reports(self) -> list[QuotaReport]:
        """Return the latest report of each account, for a broker that has missed earlier ones."""
        return [
            QuotaReport(*each.user, each.reported)
            for each in self._accounts.values()
            if each.reported != _NOTHING
        ]

    def on_reports(self, node: str, reports: Iterable[QuotaReport]) -> None:
        """Replace what is known about these accounts on another broker."""
        known = self._of_others.setdefault(node, {})
        for report in reports:
            difference = msgspec.structs.replace(report.use)  # a copy
            difference.add(known.pop(report.name, _NOTHING), -1)
            if report.use != _NOTHING:
                known[report.name] = report.use
            self._count(self._account(Principal(report.name, report.groups)), difference)
        if not known:
            del self._of_others[node]

    def drop(self, node: str, *, keeps_mailboxes: bool = False) -> None:
        """Forget the reports of a broker. `keeps_mailboxes` keeps its mailboxes and their bytes."""
        kept = {
            name: ResourceUse(0, use.mailboxes, use.bytes) if keeps_mailboxes else ResourceUse()
            for name, use in self._of_others.get(node, {}).items()
        }
        self.on_reports(node, [QuotaReport(name, frozenset(), use) for name, use in kept.items()])

    @property
    def reporters(self) -> list[str]:
        """The other brokers whose reports count."""
        return list(self._of_others)
