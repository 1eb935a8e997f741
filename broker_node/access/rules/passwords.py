"""Passwords: Argon2id hashes, and the threads that verify them.

A verification takes much memory and time by design, so that guessing passwords with a stolen hash
is expensive. The broker therefore runs only a few at the same time. Clients that send the same
password at the same time share one verification.

The waiting verifications are served round-robin by the network of the client and the user, so a
program that guesses the password of one user delays others hardly. A queue of guesses uses only one
thread, so the other one is free for a client that arrives. The program may also share its address
with that user, for example behind a load balancer. Therefore:

- A client that has gone does not delay those that still wait. A guess takes time only while its
  client holds a connection.
- The next verification is alternately the oldest and the newest one, so neither many guesses at
  once nor a steady stream of them keeps a new client waiting.
- A password keeps its place when its client gives up and tries again: it is then older than all new
  guesses.
"""

import logging
import re
import secrets
from bisect import insort
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from operator import attrgetter
from typing import Final, NamedTuple

from broker_node.access.rules.principal import Identity
from mq9.common.config.limits import (
    PASSWORD_CHARS_MAX,
    PASSWORD_CHECKS_MAX,
    PASSWORD_CHECKS_WAITING_MAX,
    PASSWORD_HASH_KIB,
    PASSWORD_HASH_PASSES,
)
from mq9.errors import error

log = logging.getLogger("mq9.access")

# The broker accepts only these parameters. So each verification takes the same time, and no line
# can demand more memory.
_PARAMETERS: Final = f"$argon2id$v=19$m={PASSWORD_HASH_KIB},t={PASSWORD_HASH_PASSES},p=1$"
# 16 bytes of salt and 32 bytes of hash. The last characters contain unused bits, which must be
# zero.
_HASH: Final = re.compile(
    re.escape(_PARAMETERS) + r"([\w+/]{21}[AQgw])\$[\w+/]{42}[AEIMQUYcgkosw048]", re.ASCII
).fullmatch
HASH_OF_NOTHING: Final = f"{_PARAMETERS}{'A' * 22}${'A' * 43}"  # no password has this hash

OnVerified = Callable[[Identity | None], None]
IsWaiting = Callable[[], bool]
_Source = tuple[str, Identity | None]  # the network of the client, and the user

_NUMBERS_MAX: Final = 16_384  # passwords whose place the broker remembers, about 150 B each
_ABANDONED_MAX: Final = 64  # checks without a client; they only run when no other check does


def hash_password(password: str) -> str:
    """The hash for a `user` line. Raises INVALID_REQUEST for an empty or a very long password."""
    from cryptography.hazmat.primitives.kdf.argon2 import Argon2id  # noqa: PLC0415  # not in the package of the client

    if not 0 < len(password) <= PASSWORD_CHARS_MAX:
        raise error(
            "INVALID_REQUEST", reason=f"a password has 1 to {PASSWORD_CHARS_MAX} characters"
        )
    argon2 = Argon2id(
        salt=secrets.token_bytes(16),
        length=32,
        iterations=PASSWORD_HASH_PASSES,
        lanes=1,
        memory_cost=PASSWORD_HASH_KIB,
    )
    return argon2.derive_phc_encoded(password.encode("utf-8", "surrogatepass"))


def salt(password_hash: str) -> str:
    """The salt of a hash, which identifies it in logs.

    It is empty if `hash_password` did not create the hash.
    """
    match = _HASH(password_hash)
    return match[1] if match else ""


@dataclass(frozen=True, slots=True, eq=False, repr=False)
class PasswordCheck:
    """A password that a `PasswordVerifier` must compare with the hash of the user."""

    key: bytes  # the same for the same password and hash
    password: bytes
    password_hash: str
    identity: Identity | None  # None: the user is unknown
    verified: set[bytes]  # receives `key` if the password is correct


def _is_correct(check: PasswordCheck) -> bool:
    from cryptography.exceptions import InvalidKey  # noqa: PLC0415  # not in the package of the client
    from cryptography.hazmat.primitives.kdf.argon2 import Argon2id  # noqa: PLC0415

    try:
        Argon2id.verify_phc_encoded(check.password, check.password_hash)
    except InvalidKey:
        return False
    return True


class _QueuedCheck(NamedTuple):
    """A queued password check. `number` determines its place in the queue."""

    number: int  # lower for passwords that clients have sent earlier
    check: PasswordCheck


_number: Final = attrgetter("number")


def _always() -> bool:
    return True


class PasswordVerifier:
    """Verifies passwords in threads.

    Its methods and callbacks run on the thread of the event loop.
    """

    def __init__(self, call_soon_threadsafe: Callable[[Callable[[], None]], object]) -> None:
        self._call_soon = call_soon_threadsafe
        self._threads = ThreadPoolExecutor(PASSWORD_CHECKS_MAX, "mq9-password")
        # by the key of the check; None: it is abandoned
        self._running: dict[bytes, _Source | None] = {}
        self._started = 0
        self._waiting: dict[_Source, list[_QueuedCheck]] = {}  # in round-robin order
        # by key: their clients have gone, and perhaps sent messages before
        self._abandoned: dict[bytes, PasswordCheck] = {}
        # by the key of the check
        self._clients: dict[bytes, list[tuple[OnVerified, IsWaiting]]] = {}
        # by the same key, oldest first; also of passwords that no client waits for
        self._numbers: dict[bytes, int] = {}
        self._last_number = 0

    def verify(
        self,
        check: PasswordCheck,
        network: str,
        on_verified: OnVerified,
        is_waiting: IsWaiting = _always,
    ) -> None:
        """Call `on_verified` later with the identity, or with None if the password is wrong.

        `is_waiting`: whether the client still needs the result. Others come first; if there are too
        many, it gets none.
        """
        clients = self._clients.setdefault(check.key, [])
        clients.append((on_verified, is_waiting))
        if len(clients) > 1 and self._abandoned.pop(check.key, None) is None:
            return
        if len(self._running) < PASSWORD_CHECKS_MAX and is_waiting():
            self._start(check, (network, check.identity))
            return
        insort(
            self._waiting.setdefault((network, check.identity), []),
            _QueuedCheck(self._number_of(check), check),
            key=_number,
        )
        if len(self._clients) > PASSWORD_CHECKS_MAX + PASSWORD_CHECKS_WAITING_MAX:
            most = max(self._waiting.values(), key=len)
            del self._clients[most.pop(len(most) // 2).check.key]
        self._start_next()

    def close(self) -> None:
        """End the threads. Waiting checks get no callback."""
        self._waiting.clear()
        self._abandoned.clear()
        self._threads.shutdown(cancel_futures=True)

    def _number_of(self, check: PasswordCheck) -> int:
        number = self._numbers.get(check.key)
        if number is None:
            if len(self._numbers) >= _NUMBERS_MAX:
                del self._numbers[next(iter(self._numbers))]
            number = self._numbers[check.key] = self._last_number = self._last_number + 1
        return number

    def _start(self, check: PasswordCheck, source: _Source | None) -> None:
        self._running[check.key] = source
        self._started += 1
        self._threads.submit(self._run, check)

    def _start_next(self) -> None:
        while len(self._running) < PASSWORD_CHECKS_MAX and (taken := self._take_next()) is not None:
            self._start(*taken)

    def _take_next(self) -> tuple[PasswordCheck, _Source | None] | None:
        while (
            source := next(
                (each for each in self._waiting if each not in self._running.values()), None
            )
        ) is not None:
            checks = self._waiting.pop(source)
            while checks:
                check = checks.pop(-(self._started % 2)).check
                if any(is_waiting() for _, is_waiting in self._clients[check.key]):
                    if checks:
                        self._waiting[source] = checks  # at the end
                    return check, source
                self._abandoned[check.key] = check
                if len(self._abandoned) > _ABANDONED_MAX:
                    oldest = next(iter(self._abandoned))
                    del self._abandoned[oldest], self._clients[oldest]
        return (
            (self._abandoned.popitem()[1], None) if self._abandoned and not self._running else None
        )

    def _run(self, check: PasswordCheck) -> None:
        """Verify a password. Runs on one of the threads."""
        is_correct = False
        try:
            is_correct = _is_correct(check)
        except Exception:  # for example too little memory: the client must still get a reply
            log.exception("cannot verify a password")
        self._call_soon(partial(self._finish, check, is_correct))

    def _finish(self, check: PasswordCheck, is_correct: bool) -> None:
        del self._running[check.key]
        self._numbers.pop(check.key, None)
        if is_correct:
            check.verified.add(check.key)
        clients = self._clients.pop(check.key)
        self._start_next()
        for on_verified, _ in clients:
            on_verified(check.identity if is_correct else None)
