"""Access control: who may connect to the broker, and what each client may do.

Without an access document, everybody who can connect may do everything, and the settings can demand
one password or token. With a document (rules/policy.py), its users and grants decide. A change
of the document applies at once. With OAuth, there always is a document, which is empty at first: a
valid access token permits nothing without a grant.

A client with the owner token of a mailbox needs no grant for this mailbox; see `Grants.decide`.

A user without a `user` line has no permissions. Users of OAuth have no line either, so a stored
author that has a line carries the group `$document`, which no grant can name. An older author
without it counts as removed only on a broker without OAuth. A stored author of OAuth has the groups
of its latest login (latest_logins.py).
"""

import hashlib
import logging
import os
from collections import Counter
from collections.abc import Callable, Hashable, Iterable
from contextlib import AbstractContextManager
from copy import copy
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from broker_node.access.guards import Guards
from broker_node.access.latest_logins import LatestLogins
from broker_node.access.operator_logins import OperatorLogins, has_operator_key
from broker_node.access.rules.denying_groups import denying_line
from broker_node.access.rules.grants import Decision, Grant, ms_until_next_rate
from broker_node.access.rules.identities import PendingLogin, UnknownKey
from broker_node.access.rules.passwords import IsWaiting, OnVerified, PasswordVerifier
from broker_node.access.rules.policy import ANONYMOUS, OPERATOR, Policy
from broker_node.access.rules.principal import (
    NO_ACCOUNT,
    UNKNOWN_GROUPS,
    WORD_PREFIX,
    Author,
    Credentials,
    Identity,
    Principal,
)
from broker_node.access.rules.quotas import NO_QUOTA, Quota, Terms
from broker_node.access.searches import Searches
from broker_node.access.trust import TrustedKeys
from broker_node.base.loop_hooks import LoopHooks
from broker_node.policy.checks import Action, Check, Checks, Finding, violation
from mq9.access.tenants import ACCOUNT_PREFIX, GROUP_PREFIX, NO_TENANT, Names, first_word
from mq9.common.base.clock import Clock
from mq9.common.config.bounds import internal_bound
from mq9.common.config.peers import ClusterNames
from mq9.common.config.settings import Settings
from mq9.common.files.disk import sync_file
from mq9.common.files.text_files import decode_text, read_text
from mq9.errors import RETRY_AFTER, Mq9Error, error
from mq9.policy.readers import Reader
from mq9.protocol.priority import NAMES

if TYPE_CHECKING:
    from broker_node.access.oauth import TokenVerifier
    from broker_node.storage.commit import GroupCommit
    from broker_node.storage.interface import Store

log = logging.getLogger("mq9.access")

# of one client; more are rare, and the first ones are then forgotten
_DECISIONS_MAX: Final = internal_bound("access.control.decisions", 1024)
# of one client: see `Grants.shape`
_SHAPES_MAX: Final = internal_bound("access.control.shapes", 64)

# Among the groups of an `Author` that has a `user` line. Without it, a removed user would look like
# a user of OAuth.
_IN_DOCUMENT: Final = "$document"
# an error must not suggest to give a tenant a grant for them
_OF_ALL_TENANTS: Final = (b"$mailboxes", b"$audit", b"$access")


def _is_mark(group: str) -> bool:
    """Whether the broker has added this group to an author, and no token has."""
    return group.startswith("$") and not group.startswith((WORD_PREFIX, UNKNOWN_GROUPS))


class Need(NamedTuple):
    """A right that something needs when it acts for a user."""

    operation: str
    where: bytes
    is_owner: bool = False  # the request that has set it up had the owner token of `where`
    # it cannot keep to conditions of size and rate, or to exceptions in a pattern
    is_unconditional: bool = False


class Refusal(NamedTuple):
    """Why a user lacks a right."""

    reason: str
    until_ms: float = inf  # then the same document can have another result


class ClientAccess:
    """What one client may do.

    It keeps the decisions, so that a line is evaluated once and not for each message.
    """

    __slots__ = (
        "_by_shape",
        "_clock",
        "_decisions",
        "_grantees",
        "_policy",
        "author",
        "identity",
        "names",
        "routes",
        "tenant",
    )

    def __init__(
        self,
        policy: Policy,
        clock: Clock,
        identity: Identity,
        address: str,
        names: ClusterNames | None = None,
    ) -> None:
        self.identity = identity
        self.names = names
        self.tenant = policy.grants.tenant_of(identity.principal)
        name, groups = identity.principal
        has_line = identity.method != "token" and policy.identities.groups_of(name) is not None
        self.author = Author(name, groups | {_IN_DOCUMENT} if has_line else groups, address)
        self._policy = policy
        self._clock = clock
        self._decisions: dict[tuple[str, bytes, bool], Decision] = {}
        self._grantees = tuple(identity.principal.grantees)
        self._by_shape: dict[Hashable, Decision] = {}  # decisions without an end time
        # by subject: the commands that the client may always use, see `authorize`
        self.routes: dict[bytes, Any] = {}

    def decide(self, operation: str, where: bytes, *, is_owner: bool = False) -> Decision:
        """Whether the client may do this.

        `is_owner`: the request contains an owner token, which another check verifies.
        """
        key = (operation, where, is_owner)
        decision = self._decisions.get(key)
        if decision is None or (
            decision.valid_until_ms < inf and decision.valid_until_ms <= self._clock.real_ms()
        ):
            if len(self._decisions) >= _DECISIONS_MAX:
                self._decisions.clear()
            decision = self._decisions[key] = self._decide(operation, where, is_owner=is_owner)
        return decision

    def _decide(self, operation: str, where: bytes, *, is_owner: bool) -> Decision:
        """Evaluate the grants, with a cache by the shape of the address.

        A client can have thousands of mailboxes, but their addresses have few shapes.
        """
        # a peer needs no grant for its own mailboxes
        if self.names is not None and (peer := self.names.peer_of(where)):
            where, is_owner = self.names.in_grants(where), peer.decode() == self.author.name
        grants, principal = self._policy.grants, self.identity.principal
        key = (operation, grants.shape(self._grantees, where), is_owner)
        decision = self._by_shape.get(key)
        if decision is None:
            now_ms = self._clock.real_ms()
            decision = grants.decide(
                principal,
                operation,
                where,
                address=self.author.address,
                now_ms=now_ms,
                is_owner=is_owner,
            )
            if decision.valid_until_ms == inf and len(self._by_shape) < _SHAPES_MAX:
                self._by_shape[key] = decision
        return decision

    def lines(self, operation: str) -> list[Grant]:
        """The `may` and `never` lines for an operation that apply to the client now."""
        now_ms, address = self._clock.real_ms(), self.author.address
        lines = (
            line for who in self._grantees for line in self._policy.grants.by_grantee.get(who, ())
        )
        if self.tenant:  # as in `Grants.decide`
            lines = (line for line in lines if line.is_never or line.who != "anyone")
        return [
            line
            for line in lines
            if operation in line.operations and now_ms < line.until_ms and line.includes(address)
        ]

    def remember(self, subject: bytes, route: Any) -> None:
        """Cache the route of a command that the client may use as long as this object is in use."""
        self.make_space(1)
        self.routes[subject] = route

    def make_space(self, count: int) -> None:
        """Clear `routes` if it has no capacity for `count` more subjects."""
        if len(self.routes) + count > _DECISIONS_MAX:
            self.routes.clear()

    def is_message_permitted(
        self, decision: Decision, size_bytes: int, priority: str = "normal"
    ) -> bool:
        """Check a message with the conditions of a grant.

        A permitted message counts for the rate limits.
        """
        if not (decision.is_permitted and decision.is_conditional):
            return decision.is_permitted
        return decision.is_message_permitted(size_bytes, self._clock.wall_ms(), priority)

    def check(self, operation: str, where: bytes, *, is_owner: bool = False) -> None:
        """Raise FORBIDDEN unless the client may do this."""
        if not self.decide(operation, where, is_owner=is_owner).is_permitted:
            raise self.forbidden(operation, where)

    def check_message(self, address: bytes, size_bytes: int, priority: str) -> None:
        """Raise FORBIDDEN unless the client may send this message.

        It counts for the rate limits.
        """
        decision = self.decide("send", address)
        if not self.is_message_permitted(decision, size_bytes, priority):
            raise self.message_refusal(decision, "send", address, size_bytes, priority)

    def check_later(
        self,
        where: bytes,
        size_bytes: int,
        priority: str,
        *,
        is_counted: bool = False,
        is_owner: bool = False,
    ) -> None:
        """Check a message that a request has caused after it has passed the gate.

        Raises FORBIDDEN, or LIMIT_EXCEEDED if the same message can be permitted later.
        `is_counted`: the message has already counted for the rate limits. `is_owner`: the request
        had the owner token of the mailbox.
        """
        decision = self.decide("send", where, is_owner=is_owner)
        if not (
            decision.is_permitted
            and (not decision.is_conditional or decision.is_ever_permitted(size_bytes, priority))
        ):
            raise self.forbidden("send", where)
        if not (is_counted or self.is_message_permitted(decision, size_bytes, priority)):
            raise self.with_retry_time(error("LIMIT_EXCEEDED", reason="messages in one second"))

    def check_publication(self, subject: bytes, size_bytes: int, *, is_counted: bool) -> None:
        """Check a message for a stream, as `check_later` does."""
        decision = self.decide("publish", subject)
        if not (
            decision.is_permitted
            and (not decision.is_conditional or decision.is_ever_permitted(size_bytes, "normal"))
        ):
            raise self.forbidden("publish", subject)
        if not (is_counted or self.is_message_permitted(decision, size_bytes)):
            raise self.with_retry_time(error("LIMIT_EXCEEDED", reason="messages in one second"))

    def message_refusal(
        self,
        decision: Decision,
        operation: str,
        where: bytes,
        size_bytes: int,
        priority: str = "normal",
    ) -> Mq9Error:
        """The error for a message that `is_message_permitted` has refused.

        It has a time to retry only if a rate limit is the sole obstacle.
        """
        if not (decision.is_permitted and decision.is_ever_permitted(size_bytes, priority)):
            return self.forbidden(operation, where)
        reason = f"{self.reason(operation, where)} now: the rate limit of its grant is reached"
        return self.with_retry_time(error("FORBIDDEN", reason=reason))

    def with_retry_time(self, refusal: Mq9Error) -> Mq9Error:
        """Add to the error of a rate limit when the next message is permitted."""
        refusal.fields[RETRY_AFTER] = ms_until_next_rate(self._clock.wall_ms())
        return refusal

    def with_unused_rates(self) -> AbstractContextManager[None]:
        """See `Grants.with_unused_rates`."""
        return self._policy.grants.with_unused_rates()

    def forbidden(self, operation: str, where: bytes) -> Mq9Error:
        """The error for a missing grant."""
        return error("FORBIDDEN", reason=self.reason(operation, where))

    def refusal(self, needs: Iterable[Need]) -> Refusal | None:
        """Why the client lacks one of these rights; None if it has all."""
        for need in needs:
            decision = self.decide(need.operation, need.where, is_owner=need.is_owner)
            if not decision.is_permitted:
                return Refusal(self.reason(need.operation, need.where), decision.valid_until_ms)
            if need.is_unconditional and decision.is_conditional:
                return Refusal(
                    f"{self.reason(need.operation, need.where)} without conditions",
                    decision.valid_until_ms,
                )
        return None

    def reason(self, operation: str, where: bytes) -> str:
        """The text for a missing grant."""
        where = self.names.in_grants(where) if self.names is not None else where
        text = f"{self.author.name} may not {operation} {where.decode('utf-8', 'replace')}"
        return (
            f"{text}, which is for the operator of all tenants"
            if self.tenant and where.startswith(_OF_ALL_TENANTS)
            else text
        )


class _RemovedUser(ClientAccess):
    """The access of a removed user, who has no rights.

    Neither lines that still have its name, nor `anyone`, nor an owner token permit anything.
    """

    __slots__ = ()

    def decide(self, operation: str, where: bytes, *, is_owner: bool = False) -> Decision:
        return Decision(False, None)

    def lines(self, operation: str) -> list[Grant]:
        return []

    def refusal(self, needs: Iterable[Need]) -> Refusal:
        return Refusal(self.reason("", b""))

    def reason(self, operation: str, where: bytes) -> str:
        return f"the user {self.author.name} was removed"


class _UserWithUnknownGroups(_RemovedUser):
    """The access of a user who could not log in, because the token omits its groups."""

    __slots__ = ()

    def reason(self, operation: str, where: bytes) -> str:
        return f"{self.author.name} may not act because the user's latest token omits its groups"


class AccessControl:
    """The access document that is in force, and the clients that it admits."""

    guards: Guards  # The broker sets it, because only a broker can reach an agent.

    def __init__(self, settings: Settings, clock: Clock, hooks: LoopHooks) -> None:
        """Load the access document that the settings name.

        Raises an Mq9Error if it cannot be read, or if a setting of OAuth is not valid.
        """
        # None: no address is in another cluster
        self.names = ClusterNames.of(settings.cluster_name, settings.peers)
        self.tokens: TokenVerifier | None = None
        if settings.oauth_issuer:
            from broker_node.access.oauth import TokenVerifier  # noqa: PLC0415  # its libraries take long to import

            self.tokens = TokenVerifier(settings, clock, lambda: self.on_changed())  # noqa: PLW0108  # `on_changed` is set later
            self.tokens.denying_line = self._denying_line
        self.logins: LatestLogins | None = None  # see `remember_logins`
        # None: there is no document
        self.policy = Policy("", self.tokens) if self.tokens is not None else None
        # the content policy; None: the document has no `check` line
        self.checks: Checks | None = None
        self.searches = Searches(clock, hooks)
        self.operator_logins = OperatorLogins(Path(settings.data_dir))
        self.trust = TrustedKeys(hooks)
        self.signer_of, self.signer_of_item = self.trust.signer_of, self.trust.signer_of_item
        # how often it has found each kind, and what it did
        self.findings: Counter[tuple[str, Action]] = Counter()
        # the connection manager checks its clients again
        self.on_changed: Callable[[], None] = lambda: None
        self.on_new_quotas: Callable[[], None] = lambda: None  # before it
        self.watchers: set[Callable[[], None]] = set()  # these are called too; each must be quick
        # Whether a client may write the first document. In a cluster without a password, everybody
        # could do it.
        self.can_begin = bool(settings.node_id and (settings.password or settings.token))
        self._file = Path(settings.access_file) if settings.access_file else None
        self._clock = clock
        self._settings = settings
        self._hooks = hooks
        self._authors: dict[Author, ClientAccess] = {}  # with their own groups
        self._earlier_authors: dict[Author, ClientAccess] = {}  # with those of their latest login
        self._denial: tuple[Policy | None, str] = (None, "")  # the cache of `_denying_line`
        self._users_in_use: set[str] = set()  # a decision may depend on their latest login
        self._has_new_groups = False
        self._verifier = PasswordVerifier(hooks.call_soon_threadsafe)
        self.load_file()

    def remember_logins(self, store: Store, commit: GroupCommit) -> None:
        """Keep the groups of each user's latest login in this store, if tokens have groups."""
        if self.tokens is None:
            return
        from broker_node.access.token_claims import names_groups_of_user  # noqa: PLC0415  # its libraries take long to import

        if names_groups_of_user(self._settings):
            self.logins = LatestLogins(store, commit, self._clock, self._on_new_groups)
            self.tokens.on_login = self.logins.record

    def _on_new_groups(self, user: str) -> None:
        """Decide again about all that acts for a user, but not in the middle of a login."""
        if user in self._users_in_use and not self._has_new_groups:
            self._has_new_groups = True
            self._hooks.call_soon(self._apply_new_groups)

    def _apply_new_groups(self) -> None:
        if self._has_new_groups:
            self._has_new_groups = False
            self.policy = copy(self.policy)  # a new object, so that nothing keeps a decision
            self._on_new_policy()

    def _denying_line(self) -> str:
        """Return a line by which a group has less rights; empty if there is none."""
        if self.policy is not None and self._denial[0] is not self.policy:
            self._denial = self.policy, denying_line(self.policy)
        return self._denial[1]

    def _lacks_groups(self, groups: frozenset[str]) -> bool:
        """Whether a user may be in a group that its token omits, and that has less rights."""
        return UNKNOWN_GROUPS in groups and bool(self._denying_line())

    def has_grants(self) -> bool:
        """Whether there is access control."""
        return self.policy is not None

    def load_file(self) -> None:
        """Read the document of a single broker again.

        Raises an Mq9Error if it cannot be read, or has a wrong line.
        """
        if self._file is not None:
            # then the file must exist
            has_document = self.policy is not None and bool(self.policy.text)
            self.load(read_text(self._file) if has_document or self._file.exists() else "")

    def change_file(self, document: str, previous: bytes) -> None:
        """Replace the document of a single broker.

        `previous`: the SHA-256 of the one that the change is based on.
        """
        assert self._file is not None, "a single broker without a file has no access control"
        try:
            document = decode_text(document.encode())  # as the next start will read the file
        except ValueError as failure:
            raise error("INVALID_REQUEST", reason=str(failure)) from None
        self.load_file()  # somebody may have edited it
        assert self.policy is not None, "the broker has read the file"
        if hashlib.sha256(self.policy.text.encode()).digest() != previous:
            raise error(
                "UNAVAILABLE",
                reason="somebody else has changed the access document; repeat your change",
            )
        self._file.parent.mkdir(parents=True, exist_ok=True)
        new = self._file.with_name(f"{self._file.name}.new")
        with os.fdopen(
            os.open(new, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "w", encoding="utf-8"
        ) as file:
            file.write(document)
            file.flush()
            sync_file(file.fileno())
        new.replace(self._file)
        self.load(document)

    def load(self, text: str | None) -> None:
        """Use this document from now on; None ends access control.

        Raises INVALID_REQUEST with the number of a wrong line. Then the previous document stays in
        force. Without one, no client may do anything.
        """
        if text is None and self.tokens is not None:
            text = ""  # see the module
        if text == (self.policy.text if self.policy is not None else None):
            return
        try:
            self.policy = Policy(text, self.tokens) if text is not None else None
        except Mq9Error:
            if self.policy is None:
                self.load("")
            raise
        self.checks = self.policy.checks if self.policy is not None and self.policy.checks else None
        if self.checks is not None:
            self.checks.names = self.names
        self.trust.use(self.policy)
        log.info("the access document has changed")
        self._on_new_policy()

    def _on_new_policy(self) -> None:
        self._authors.clear()
        self._earlier_authors.clear()
        self.on_new_quotas()
        self._check_clients()

    def check_operator_key(self) -> None:
        """Disconnect the clients whose operator key was deleted or replaced. Call it regularly."""
        if self.operator_logins.revoke_old_keys():
            log.info("the operator key was deleted or replaced")
            self._check_clients()

    def _check_clients(self) -> None:
        self.on_changed()
        for watcher in list(self.watchers):
            watcher()

    def on_time_jumped(self) -> None:
        """Evaluate the access document again after a clock was corrected.

        Tokens and grants may have expired, or be valid again.
        """
        if self.policy is not None:
            # a new object, so that no client keeps a decision
            self.policy = Policy(self.policy.text, self.tokens)
            self._on_new_policy()

    def verify(self, credentials: Credentials) -> Identity | PendingLogin | None:
        """The identity that the document gives to a client."""
        assert self.policy is not None, "without a document, there is nothing to compare with"
        identities = self.policy.identities
        return identities.verify(credentials) if identities else ANONYMOUS

    def finish_login(
        self, login: PendingLogin, network: str, on_verified: OnVerified, is_waiting: IsWaiting
    ) -> None:
        """Call `on_verified` later: a password needs a thread, and a token can need a new key."""
        if isinstance(login, UnknownKey):
            assert self.tokens is not None, "only this verifier returns an unknown key"
            self.tokens.wait_for_key(login, on_verified)
        else:
            self._verifier.verify(login, network, on_verified, is_waiting)

    def access_of(self, identity: Identity, address: str) -> ClientAccess | None:
        """What a client may do; None if there is no document.

        Only the local operator has grants also then.
        """
        policy = Policy("") if self.policy is None and has_operator_key(identity) else self.policy
        return (
            ClientAccess(policy, self._clock, identity, address, self.names)
            if policy is not None
            else None
        )

    def check_upload(
        self, author: Author | None, where: bytes, size_bytes: int, *, is_new: bool, is_owner: bool
    ) -> None:
        """Check a running upload that has this size so far, as `ClientAccess.check_later` does.

        The file counts as one message, with any priority.
        """
        access = self.access_of_requester(author)
        if access is None:
            return
        decision = access.decide("send", where, is_owner=is_owner)
        if (
            decision.is_conditional
            and not access.decide("receive", where, is_owner=is_owner).is_permitted
        ):
            priority = next(
                (name for name in NAMES if decision.is_ever_permitted(size_bytes, name)), "normal"
            )
            access.check_later(
                where, size_bytes, priority, is_counted=not is_new, is_owner=is_owner
            )

    def refusal(self, author: Author | None, needs: Iterable[Need]) -> Refusal | None:
        """Why the author of an earlier request lacks one of these rights now; None if it has all.

        See stops.py.
        """
        return (
            None
            if author is None or self.policy is None
            else self._access_of_author(self.policy, author).refusal(needs)
        )

    def refusal_of_requester(self, author: Author | None, needs: Iterable[Need]) -> Refusal | None:
        """Like `refusal`, for a running request, which has the groups of its own token."""
        access = self.access_of_requester(author)
        return None if access is None else access.refusal(needs)

    def access_of_author(self, author: Author | None) -> ClientAccess | None:
        """What the author of an earlier request may do now; None: everything."""
        return (
            None
            if author is None or self.policy is None
            else self._access_of_author(self.policy, author)
        )

    def access_of_requester(self, author: Author | None) -> ClientAccess | None:
        """What the author of a running request may do, with the groups of its own token."""
        return (
            None if author is None or self.policy is None else self._access_as(self.policy, author)
        )

    def present_author(self, author: Author | None) -> Author | None:
        """Return the author of an earlier request with the groups of its latest login."""
        return None if author is None else self._with_latest_groups(author)

    def _with_latest_groups(self, author: Author) -> Author:
        if self.logins is None or _IN_DOCUMENT in author.groups or not self._is_user(author):
            return author
        self._users_in_use.add(author.name)
        groups = self.logins.groups_of(author.name)
        if groups is None:
            return author
        return author._replace(groups=groups.union(filter(_is_mark, author.groups)))

    def _access_of_author(self, policy: Policy, author: Author) -> ClientAccess:
        access = self._earlier_authors.get(author)
        if access is None:
            if len(self._earlier_authors) >= _DECISIONS_MAX:
                self._earlier_authors.clear()
            access = self._access_as(policy, self._with_latest_groups(author))
            self._earlier_authors[author] = access
        return access

    def _access_as(self, policy: Policy, author: Author) -> ClientAccess:
        access = self._authors.get(author)
        if access is None:
            if len(self._authors) >= _DECISIONS_MAX:
                self._authors.clear()
            groups = policy.identities.groups_of(author.name)
            kind = ClientAccess
            if groups is None and self._needs_line(policy, author):
                kind = _RemovedUser
            elif groups is None and self._lacks_groups(author.groups):
                kind = _UserWithUnknownGroups
            if groups is None:  # only the access token of an OAuth user contains them
                groups = author.groups if self.tokens is not None else frozenset()
            identity = Identity(Principal(author.name, groups), "", "")
            access = self._authors[author] = kind(
                policy, self._clock, identity, author.address, self.names
            )
        return access

    def _needs_line(self, policy: Policy, author: Author) -> bool:
        """Whether the author exists only with a `user` line.

        Those that earlier releases have stored do not say it.
        """
        return _IN_DOCUMENT in author.groups or (
            self._is_user(author) and self.tokens is None and bool(policy.identities)
        )

    def _is_user(self, author: Author) -> bool:
        """Whether the author is no peer, not the operator, and not anonymous."""
        # one that we dial has no line
        is_peer = self.names is not None and author.name.encode() in self.names.peers
        return not is_peer and author.name not in (
            OPERATOR.principal.name,
            ANONYMOUS.principal.name,
        )

    def lines_of_author(self, author: Author | None, where: bytes) -> list[Check]:
        """Return the lines that would apply if a stored author sent to this mailbox now."""
        if self.checks is None or self.policy is None:
            return []
        grantees = (
            self._access_of_author(self.policy, author).identity.principal.grantees
            if author is not None
            else set()
        )
        return list(self.checks.lines_for((where,), grantees))

    def only_tags(self, findings: list[Finding]) -> list[Finding]:
        """Count the findings. Raises POLICY_VIOLATION if one needs more than a tag."""
        rejected = [
            each._replace(action=Action.REJECT)
            for each in findings
            if each.action is not Action.TAG
        ]
        self.count_findings(rejected or findings)
        if rejected:
            raise violation(rejected)
        return findings

    def other_line(self, source: bytes, where: bytes) -> Check | None:
        """The line for content that goes from one mailbox to another.

        None also if both have the same: it has passed this one.
        """
        check = self.checks.line_for(where) if self.checks is not None else None
        return (
            check if self.checks is not None and check is not self.checks.line_for(source) else None
        )

    def guarded_line(self, where: bytes) -> Check | None:
        """Return the line of a mailbox, if it has a guard."""
        check = self.checks.line_for(where) if self.checks is not None else None
        return check if check is not None and check.guard is not None else None

    def line_with_other_guard(self, source: bytes, where: bytes) -> Check | None:
        """Return the line of `where`, if the content of `source` has not met its guard."""
        check = self.other_line(source, where)
        if check is None or check.guard is None or self.checks is None:
            return None
        passed = self.checks.line_for(source)
        return None if passed is not None and check.has_guard_of(passed) else check

    def may_quote(self, source: bytes, where: bytes, read: Reader, text: str) -> bool:
        """Return whether a text of `source` may reach the readers of `where` without a review."""
        check = self.other_line(source, where)
        if check is None:
            return True
        return self.line_with_other_guard(source, where) is None and check.permits(text, read)

    def count_findings(self, findings: Iterable[Finding]) -> None:
        """Count the findings of one request for the metrics."""
        self.findings.update({(each.kind, each.action) for each in findings})

    def account_of(self, identity: Identity, network: str) -> Principal:
        """The account whose quotas apply to a client.

        This is its user or, without access control, its network.
        """
        if self.policy is None or identity == ANONYMOUS:
            return Principal(network)
        return NO_ACCOUNT if identity.principal == OPERATOR.principal else identity.principal

    def quota_of(self, account: Principal) -> Quota:
        """The limits of an account."""
        return self.policy.quotas.of(account) if self.policy is not None else Quota()

    def terms_of(self, account: Principal) -> Terms:
        """The quotas that apply to an account.

        Its groups may be old or missing, so those in the document replace them.
        """
        if self.policy is None:
            return Terms()
        groups = self.policy.identities.groups_of(account.name)
        if account.name.startswith(ACCOUNT_PREFIX):
            groups = frozenset((account.name.removeprefix("group:"),))
        user = Principal(account.name, account.groups if groups is None else groups)
        tenant = self.policy.grants.tenant_of(user)
        shared = (
            self.policy.quotas.of(Principal("", frozenset((GROUP_PREFIX + tenant,))))
            if tenant
            else NO_QUOTA
        )
        return Terms(self.policy.quotas.of(user), tenant, shared)

    def tenant_at(self, address: str) -> str:
        """The tenant that has this address or name of an agent; empty if there is none."""
        name = first_word(address)
        return name if self.policy is not None and name in self.policy.tenants else ""

    def names_of(self, tenant: str) -> Names:
        """How the names in a tenant are mapped.

        A client can also choose a tenant that no line declares.
        """
        if not tenant:
            return NO_TENANT
        return (self.policy.names.get(tenant) if self.policy is not None else None) or Names(
            f"{tenant}."
        )

    def shown_address(self, address: str) -> str:
        """An address in content that the broker writes for the programs of its tenant."""
        names = self.names_of(self.tenant_at(address))
        return names.short(address) if names.is_exact else address

    def payer_of(self, address: bytes, creator: Principal) -> Principal:
        """The account of a new mailbox. A tenant pays for all mailboxes with its prefix."""
        tenant = (
            self.tenant_at(address.decode(errors="replace"))
            if self.policy is not None and self.policy.tenants
            else ""
        )
        return (
            Principal(ACCOUNT_PREFIX + tenant)
            if tenant and tenant != self.terms_of(creator).tenant
            else creator
        )

    def is_current(self, identity: Identity) -> bool:
        """Whether a client that is connected could still connect with the same credentials."""
        if has_operator_key(identity):
            return self.operator_logins.is_current(identity)
        if self.policy is None or identity.principal == OPERATOR.principal:
            return True
        if self._lacks_groups(identity.principal.groups):
            return False
        return (
            not self.policy.identities
            if identity == ANONYMOUS
            else self.policy.identities.is_current(identity)
        )

    def close(self) -> None:
        """End the threads that verify passwords."""
        self._has_new_groups = False
        self._verifier.close()
