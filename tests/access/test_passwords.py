"""Passwords: real Argon2id hashes, verified in real threads."""

from collections.abc import Callable, Iterator
from queue import SimpleQueue

import pytest

from broker_node.access.rules import passwords
from broker_node.access.rules.identities import Identities
from broker_node.access.rules.passwords import PasswordCheck, PasswordVerifier, hash_password
from broker_node.access.rules.principal import Credentials, Identity, Principal
from mq9.common.config.limits import (
    PASSWORD_CHARS_MAX,
    PASSWORD_CHECKS_MAX,
    PASSWORD_CHECKS_WAITING_MAX,
)
from mq9.errors import Mq9Error

LINE = f"user planner groups=eu password={hash_password('päss wörd')}"
PLANNER = Principal("planner", frozenset({"eu"}))


class Verifier:
    """A `PasswordVerifier` with the part of an event loop that it uses."""

    def __init__(self) -> None:
        self.calls: SimpleQueue[Callable[[], None]] = SimpleQueue()
        self.verifier = PasswordVerifier(self.calls.put)
        self.results: list[Identity | None] = []

    def submit(
        self,
        identities: Identities,
        password: str,
        user: str = "planner",
        network: str = "192.0.2.1",
        is_waiting: Callable[[], bool] = lambda: True,
    ) -> None:
        check = identities.verify(Credentials(user=user, password=password))
        assert isinstance(check, PasswordCheck)
        self.verifier.verify(check, network, self.results.append, is_waiting)

    def wait_for(self, user: str, results: int) -> None:
        """The user must be identified by one of the next results."""
        for _ in range(results):
            if not any(self.results):
                self.calls.get(timeout=30)()
        assert {identity.principal.name for identity in self.results if identity} == {user}

    def result(
        self, identities: Identities, password: str, user: str = "planner"
    ) -> Identity | None:
        self.submit(identities, password, user)
        self.calls.get(timeout=30)()
        return self.results.pop()


@pytest.fixture
def verifier() -> Iterator[Verifier]:
    verifier = Verifier()
    yield verifier
    verifier.verifier.close()


def test_correct_password_identifies_its_user(verifier: Verifier) -> None:
    identity = verifier.result(Identities([LINE]), "päss wörd")
    assert identity is not None
    assert identity.principal == PLANNER
    assert Identities([LINE]).is_current(identity)
    assert not Identities(
        [f"user planner groups=eu password={hash_password('päss wörd')}"]
    ).is_current(identity)


def test_wrong_password_is_rejected(verifier: Verifier) -> None:
    identities = Identities([LINE])
    assert verifier.result(identities, "päss") is None
    assert verifier.result(identities, "\udc80") is None
    assert verifier.result(identities, "päss wörd", "PLANNER") is None
    assert (
        identities.verify(Credentials(user="planner", password="x" * (PASSWORD_CHARS_MAX + 1)))
        is None
    )
    assert (
        Identities(["user gateway certificate=x"]).verify(
            Credentials(user="planner", password="päss wörd")
        )
        is None
    )


def test_unknown_user_takes_a_real_verification() -> None:
    """The check has the same parameters, so its time does not reveal whether the user exists."""
    identities = Identities([LINE])
    known, unknown = (
        identities.verify(Credentials(user=user, password="x")) for user in ("planner", "nobody")
    )
    assert isinstance(known, PasswordCheck)
    assert isinstance(unknown, PasswordCheck)
    assert unknown.identity is None
    assert unknown.password_hash.split("$")[:4] == known.password_hash.split("$")[:4]
    assert passwords.salt(unknown.password_hash), "a valid hash"


def test_correct_password_is_remembered(verifier: Verifier) -> None:
    """Ten thousand clients can reconnect with the same password, until the document changes."""
    identities = Identities([LINE])
    identity = verifier.result(identities, "päss wörd")
    credentials = Credentials(user="planner", password="päss wörd")
    assert identities.verify(credentials) == identity
    assert isinstance(identities.verify(Credentials(user="planner", password="x")), PasswordCheck)
    assert isinstance(Identities([LINE]).verify(credentials), PasswordCheck)


@pytest.mark.slow
def test_equal_checks_share_one_verification(verifier: Verifier) -> None:
    identities = Identities([LINE])
    for _ in range(10_000):
        verifier.submit(identities, "päss wörd")
    verifier.calls.get(timeout=30)()
    assert [identity and identity.principal for identity in verifier.results] == [PLANNER] * 10_000


@pytest.mark.parametrize("user", ["planner", "worker"])
@pytest.mark.parametrize("network", ["192.0.2.1", "192.0.2.2"])
@pytest.mark.slow
def test_correct_password_does_not_wait_for_guesses(
    verifier: Verifier, user: str, network: str
) -> None:
    identities = Identities([LINE, f"user worker password={hash_password('päss wörd')}"])
    for number in range(100):
        verifier.submit(identities, f"guess {number}")
    verifier.submit(identities, "päss wörd", user, network)
    # a thread may run several checks while the other one has no processor
    verifier.wait_for(user, results=32)


@pytest.mark.slow
def test_queue_of_guesses_leaves_a_thread_free(verifier: Verifier) -> None:
    identities = Identities([LINE])
    for number in range(100):
        verifier.submit(identities, f"guess {number}")
    for _ in range(2):
        verifier.calls.get(timeout=30)()
    assert len(verifier.verifier._running) == 1  # otherwise only the time of a login would show it


@pytest.mark.slow
def test_new_guesses_do_not_starve_a_correct_password(verifier: Verifier) -> None:
    """The broker always verified the newest password, so a steady stream of guesses kept others out."""
    identities = Identities([LINE])
    for number in range(100):
        verifier.submit(identities, f"gone {number}", is_waiting=lambda: False)
    verifier.submit(identities, "päss wörd")
    for number in range(100):
        verifier.submit(identities, f"guess {number}")
    verifier.wait_for("planner", results=32)


@pytest.mark.slow
def test_password_keeps_its_place_when_its_client_tries_again(verifier: Verifier) -> None:
    identities = Identities([LINE])
    has_given_up = False
    for number in range(4):
        verifier.submit(identities, f"first {number}")
    verifier.submit(identities, "päss wörd", is_waiting=lambda: not has_given_up)
    has_given_up = True
    for number in range(100):
        verifier.submit(identities, f"guess {number}")
    for _ in range(10):
        verifier.calls.get(timeout=30)()
    verifier.submit(identities, "päss wörd")
    verifier.wait_for("planner", results=32)


@pytest.mark.slow
def test_memory_of_waiting_passwords_is_limited(verifier: Verifier) -> None:
    identities = Identities([LINE])
    for number in range(PASSWORD_CHECKS_WAITING_MAX + 100):
        verifier.submit(identities, f"guess {number}")
    assert len(verifier.verifier._clients) <= PASSWORD_CHECKS_MAX + PASSWORD_CHECKS_WAITING_MAX


@pytest.mark.parametrize("password", ["", "x" * (PASSWORD_CHARS_MAX + 1)])
def test_unusable_password_gets_no_hash(password: str) -> None:
    with pytest.raises(Mq9Error, match="a password has 1 to"):
        hash_password(password)
