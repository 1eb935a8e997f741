"""What sessions use of the connection manager and of the broker."""

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Protocol

from broker_node.access.control import AccessControl
from broker_node.access.rules.principal import Principal
from broker_node.base.intake import Intake
from broker_node.base.timers import TimerHeap
from broker_node.clients.authenticator import Authenticator, ErrorSchedule
from broker_node.clients.connection import ConnectionHost
from broker_node.clients.input_scheduler import InputScheduler
from broker_node.commands.audit import Audit
from broker_node.commands.request import Request
from broker_node.commands.watches import Watches
from broker_node.dispatch.extension import Api
from broker_node.mailbox.accounts import Accounts
from broker_node.pubsub.client import Client
from broker_node.pubsub.fanout import Fanout
from broker_node.pubsub.publisher import Publisher
from broker_node.pubsub.router import CoreRouter
from broker_node.pubsub.sublist import Subscription
from broker_node.storage.commit import GroupCommit
from mq9.common.base.shares import Shares
from mq9.nats.frames import Publish

if TYPE_CHECKING:
    from broker_node.clients.base_session import AnySession
    from broker_node.clients.session import Session
    from broker_node.clients.tally import RequestTally
    from broker_node.commands.request import Route


class SessionBroker(Protocol):
    """What sessions use of the `Broker`."""

    core: CoreRouter
    commit: GroupCommit
    access: AccessControl
    accounts: Accounts
    audit: Audit | None
    publisher: Publisher
    fanout: Fanout
    intake: Intake
    watches: Watches
    apis: list[Api]
    request_prefixes: tuple[bytes, ...]

    def on_command(
        self,
        client: Client,
        subject: bytes,
        reply: bytes,
        header: bytes,
        payload: bytes,
        new_request: Callable[..., Request] = ...,
    ) -> None: ...

    def on_burst(self, client: Client, burst: list[Publish], end_s: float) -> list[Publish]: ...

    def subscribe(self, client: Client, sub: Subscription) -> None: ...

    def unsubscribe(self, client: Client, sub: Subscription) -> None: ...

    def client_closed(self, client: Client) -> None: ...

    def route(self, subject: bytes) -> Route: ...

    def end_waits(self, client: Client) -> None: ...

    def client_writable(self, client: Client) -> None: ...

    def has_unflushed_messages(self, client: Client) -> bool: ...


class SessionHost(ConnectionHost, Protocol):
    """What a session uses of the `ConnectionManager`."""

    broker: SessionBroker
    auth: Authenticator
    auth_errors: ErrorSchedule
    info: dict[str, object]
    websockets: Mapping[str, str]
    timers: TimerHeap
    scheduler: InputScheduler
    subscriptions: Shares
    new_tally: Callable[[], RequestTally | None]
    close_expired: Callable[[Session], None]

    def on_authenticated(self, session: AnySession) -> None: ...

    def change_account(
        self, session: AnySession, account: Principal, *, has_place: bool = False
    ) -> bool: ...

    def on_wrong_credentials(self, session: AnySession) -> None: ...

    def on_violation(self, session: AnySession, command: str, subject: bytes) -> None: ...

    def remove_session(self, session: AnySession) -> bool: ...
