"""The state that another worker needs to continue a NATS session.

Its format needs no version, because the workers of a server have the same release.
"""

# ruff: noqa: SLF001  # this module copies the fields of a session

import msgspec

from broker_node.access.rules.principal import Identity
from broker_node.base.dialect import Dialect
from broker_node.clients.connect import ConnectOptions
from broker_node.clients.session import Session
from broker_node.commands.request import Request
from mq9.nats.frames import Publish, Subscribe, Unsubscribe


class SessionState(msgspec.Struct, kw_only=True):
    """A session without unsent output or unprocessed input (`Session.is_at_rest`)."""

    identity: Identity
    options: ConnectOptions  # without credentials
    dialect: Dialect
    chosen_tenant: str
    # Each subscription comes with the number of messages that it has left, or 0 for no limit.
    subscriptions: list[tuple[Subscribe, int]]
    # The commands that have no reply yet. In a tenant, they have their full addresses.
    waits: list[Publish]
    proxied: tuple[str, int] | None = None  # see `Arrival`


def state_of(session: Session, waits: list[Publish]) -> SessionState:
    """Return the state of a session. `waits` are its parked requests."""
    options = ConnectOptions(
        verbose=session._verbose,
        pedantic=session._pedantic,
        echo=session._wants_echo,
        headers=session.has_headers,
        no_responders=session._wants_no_responders,
        name=session.name,
        lang=session.lang,
        version=session.version,
    )
    subs = session.subscriptions.values()
    return SessionState(
        identity=session._permissions.identity,
        options=options,
        dialect=session.dialect,
        chosen_tenant=session._chosen_tenant,
        subscriptions=[
            (Subscribe(sub.subject, sub.queue, sub.sid), max(0, sub.limit - sub.delivered))
            for sub in subs
        ],
        waits=waits,
        proxied=session.link.arrival.proxied,
    )


def continue_session(session: Session, state: SessionState) -> None:
    """Restore the state in a new session, in place of INFO and CONNECT."""
    session._parser.skip_connect()
    session._is_greeted = True
    session._chosen_tenant = state.chosen_tenant
    session._on_verified(state.options, state.identity, has_place=True)
    if not session.is_open:
        return  # its credentials were revoked a moment ago
    session.dialect = state.dialect
    for frame, limit in state.subscriptions:
        session._subscribe(frame)
        if limit:
            session._unsubscribe(Unsubscribe(frame.sid, limit))
    new_request = Request if session.tenant is None else session.tenant.request
    for wait in state.waits:
        if session.tally is not None:
            session.tally.open[wait.reply] = session.started_s
        session._broker.on_command(
            session, wait.subject, wait.reply, wait.header, wait.payload, new_request
        )
