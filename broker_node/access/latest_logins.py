"""The groups that each user of OAuth had at the latest login.

The broker cannot ask the provider about a user. So whatever acts later for a user has the groups of
the newest token with which that user has logged in (docs/design/access.md#latest-logins).

Each broker has one row for each user. A row begins with its age, so of two rows the greater one is
newer. Brokers and restores merge them by this rule, in any order.
"""

import hashlib
import logging
import struct
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

import msgspec

from broker_node.access.rules.principal import UNKNOWN_GROUPS, Principal
from broker_node.storage.commit import GroupCommit
from broker_node.storage.interface import Row, Store, Table
from broker_node.storage.records import verified_payload, with_checksum
from mq9.common.base.clock import Clock
from mq9.common.config.limits import ACCESS_TOKEN_SKEW_S
from mq9.errors import Mq9Error, StorageError

log = logging.getLogger("mq9.access")

LOGIN_KEY: Final = b"login:"  # META: the digest of a user's name follows
LOGIN_ROWS: Final = (LOGIN_KEY, b"login;")  # the start and the stop of their keys
# When the token was issued, in seconds, and when a broker first saw it, in milliseconds.
_AGE: Final = struct.Struct(">QQ")


class Login(msgspec.Struct, array_like=True):
    """What follows the age in a row. Stored as a msgpack array: append fields with defaults."""

    name: str
    groups: list[str]


_logins: Final = msgspec.msgpack.Decoder(Login)


def _key_of(name: str) -> bytes:
    return LOGIN_KEY + hashlib.sha256(name.encode()).hexdigest()[:32].encode()


def _login_in(payload: bytes) -> Login:
    return _logins.decode(payload[_AGE.size :])


def newest_rows(rows: Iterable[Row]) -> list[Row]:
    """Return the newest of the stored rows of each user. Raises DATA_DAMAGED."""
    newest: dict[bytes, bytes] = {}
    for key, value in rows:
        newest[key] = max(newest.get(key, b""), verified_payload(key, value))
    return [(key, with_checksum(key, payload)) for key, payload in newest.items()]


class LatestLogins:
    """The rows of one broker. `on_new_groups` gets the name of a user whose groups have changed."""

    def __init__(
        self, store: Store, commit: GroupCommit, clock: Clock, on_new_groups: Callable[[str], None]
    ) -> None:
        self.on_new_row: Callable[[bytes], None] = lambda _: None  # A cluster passes the row on.
        self._store = store
        self._commit = commit
        self._clock = clock
        self._on_new_groups = on_new_groups
        self._unsaved: dict[bytes, bytes] = {}  # by key: the payloads that the store lacks so far

    def groups_of(self, name: str) -> frozenset[str] | None:
        """Return the groups of a user's latest login; None if there was none."""
        try:
            payload = self._read(_key_of(name))
        except StorageError:  # The next login replaces the row.
            return frozenset((UNKNOWN_GROUPS,))
        return frozenset(_login_in(payload).groups) if payload else None

    def record(self, user: Principal, issued_s: float | None) -> None:
        """Count a login, unless its token is older than that of an earlier one.

        A token that does not say when it was issued counts as issued now. So does one from the far
        future, which would outlast all later tokens.
        """
        now_ms = self._clock.real_ms()
        if issued_s is None or issued_s > now_ms / 1000 + ACCESS_TOKEN_SKEW_S:
            issued_s = now_ms / 1000
        second = int(issued_s)
        login = msgspec.msgpack.encode(Login(user.name, sorted(user.groups)))
        known = self._intact(_key_of(user.name))
        known_second, known_ms = _AGE.unpack_from(known) if known else (-1, 0)
        if known_second == second and known[_AGE.size :] == login:
            return
        # Within one second, the order of the logins decides, even if the clocks of brokers differ.
        self.merge(_AGE.pack(second, max(now_ms, known_ms + 1)) + login)

    def merge(self, payload: bytes) -> None:
        """Store the payload of a row, unless the user has a newer one."""
        name = _login_in(payload).name
        key = _key_of(name)
        known = self._intact(key)
        if payload <= known:
            return
        self._unsaved[key] = payload
        self._commit.batch.put(Table.META, key, with_checksum(key, payload))
        self._commit.then(partial(self._on_saved, key, payload))
        self.on_new_row(payload)
        if payload[_AGE.size :] != known[_AGE.size :]:
            self._on_new_groups(name)

    def _on_saved(self, key: bytes, payload: bytes, failure: Mq9Error | None) -> None:
        """After a failure, the row counts from memory until the user's next token replaces it."""
        if failure is not None:
            log.warning("cannot store the groups of a login: %s", failure.text)
        elif self._unsaved.get(key) is payload:
            del self._unsaved[key]

    def page(self, start: bytes, limit: int, bytes_max: int) -> tuple[list[bytes], bytes]:
        """Return the payloads from this key on, and the start of the next page, or b"" at the end.

        The first page begins at LOGIN_KEY.
        """
        rows = self._store.scan(Table.META, start, LOGIN_ROWS[1], limit, bytes_max)
        if not rows:
            return list(self._unsaved.values()), b""
        return [payload for key, _ in rows if (payload := self._intact(key))], rows[-1][0] + b"\0"

    def _read(self, key: bytes) -> bytes:
        """Return the payload of a row; empty if there is none. Raises a StorageError."""
        if payload := self._unsaved.get(key):
            return payload
        value = self._store.get(Table.META, key)
        return b"" if value is None else bytes(verified_payload(key, value))

    def _intact(self, key: bytes) -> bytes:
        """Return the payload of a row; empty if it is missing or corrupt."""
        try:
            return self._read(key)
        except StorageError:
            return b""
