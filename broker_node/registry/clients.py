"""What the registry and the mailboxes know of a client: its presence, and its rights."""

from collections.abc import Callable
from typing import Final, NamedTuple, Protocol

from mq9.access.tenants import NO_TENANT, Names


class Presence:
    """Whether a client is connected, and responds.

    Its agents and its waiting requests refer to this object. A client is *silent* from `probe`
    until it sends anything: its process may stand still, although its connection is open.
    """

    __slots__ = ("_on_life", "is_connected", "is_sent_away", "is_silent", "on_lost", "ping")

    def __init__(
        self, *, is_connected: bool = True, ping: Callable[[], bool] | None = None
    ) -> None:
        """`ping` asks the client for a sign of life, and returns whether one can follow."""
        self.is_connected = is_connected
        self.is_silent = False
        # its broker ends the connection, and the client may continue its work with another one
        self.is_sent_away = False
        self.ping = ping
        # called when the connection ends, unless a broker has moved the client
        self.on_lost: Callable[[], None] | None = None
        self._on_life: dict[object, Callable[[], None]] | None = None

    def probe(self) -> None:
        """Ask a client for a sign of life, because it has not reported on its work in time."""
        self.is_silent = self.is_silent or (self.ping is not None and self.ping())

    def when_alive(self, key: object, done: Callable[[], None]) -> None:
        """Call `done` as soon as the client is not silent, once for each key.

        The end of the connection drops the call.
        """
        if not self.is_silent:
            done()
            return
        self._on_life = self._on_life or {}
        self._on_life[key] = done

    def on_life(self) -> None:
        """End the silence, because the client has sent something."""
        waiting = self._on_life or {}
        self._on_life = None
        self.is_silent = False
        for done in waiting.values():
            done()

    def close(self) -> None:
        """Record the end of the connection, and call `on_lost` unless the client was sent away."""
        self.is_connected = self.is_silent = False
        on_lost = self.on_lost
        self.ping = self._on_life = self.on_lost = None
        if on_lost is not None and not self.is_sent_away:
            on_lost()


DISCONNECTED: Final = Presence(is_connected=False)


class Registrant(NamedTuple):
    """The client that sends a REGISTER, REPORT or UNREGISTER.

    `Registration` describes `account` and `may_create`.
    """

    presence: Presence = DISCONNECTED
    account: str = ""
    may_create: bool = True
    # a grant for the address in the body, or for the one made from the name, replaces the owner
    # token
    is_granted: bool = False
    signing_keys: tuple[str, ...] = ()  # the proofs of access/trust.py
    is_user: bool = False  # it has logged in; otherwise its account is its network
    may_overdraw: bool = False  # it may register although its account is full
    # whether it may read or manage this mailbox without its token
    has_grant: Callable[[str], bool] = lambda _mailbox: False
    names: Names = NO_TENANT  # of the tenant that has added its prefix to the name of the agent
    lease_key: bytes = b""  # of the lease in its header
    is_temporary: bool = False  # its header says so


NOBODY: Final = Registrant()


class MailboxOwner(NamedTuple):
    """Who owns the mailbox of an agent, if the broker must create it."""

    owner_hash: bytes = b""
    account: str = ""  # the user or network of the client that registered the agent
    order: int = 0  # of the registration of this address: the first one owns it


OnMailboxOwner = Callable[[MailboxOwner | None], None]


class AgentSpace(Protocol):
    """How many bytes the users have on the disk, of agents and messages together."""

    full: dict[str, str]  # accounts that may store nothing more -> the code of the error

    def add_bytes(self, account: str, difference: int) -> None: ...
