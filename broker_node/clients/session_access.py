"""What the client of one session may publish and subscribe to, and until when."""

import math
import secrets
from collections.abc import Callable
from typing import Any

import msgspec

from broker_node.access.control import AccessControl, ClientAccess
from broker_node.access.rules.policy import ANONYMOUS
from broker_node.access.rules.principal import Identity
from broker_node.base.subjects import COMMAND_PREFIX, INBOX_PREFIX, subscribed_address
from broker_node.base.timers import Timer, TimerHeap
from broker_node.pubsub.sublist import Subscription
from mq9.access.tenants import tenant_of_inbox
from mq9.common.base.clock import Clock
from mq9.nats import encoder
from mq9.nats.frames import Publish


def new_nonce(control: AccessControl) -> str:
    """Return a text for a client with an nkey to sign; empty if no user has an nkey."""
    uses_nkeys = control.policy is not None and control.policy.identities.uses_nkeys
    return secrets.token_urlsafe(11) if uses_nkeys else ""


def info_line(document: dict[str, Any], nonce: str, *, is_required: bool, has_tls: bool) -> bytes:
    """Return the INFO line of `document`, after adding what the client needs to authenticate."""
    if is_required:
        document["auth_required"] = True
    if nonce:
        document["nonce"] = nonce
    if not has_tls:  # a WebSocket client has its TLS below the WebSocket
        document.pop("tls_required", None)
        document.pop("tls_verify", None)
    return encoder.info(msgspec.json.encode(document))


class SessionAccess:
    """The identity of a client, its grants for core NATS, and a timer for their expiry.

    Requests are checked one by one, but a connection and its subscriptions last. So one timer is
    set to the earliest time at which the credentials or the grant of a subscription end.
    """

    __slots__ = (
        "_address",
        "_clock",
        "_control",
        "_on_changed",
        "_timer",
        "_timers",
        "_until_ms",
        "access",
        "identity",
        "nonce",
    )

    def __init__(
        self,
        control: AccessControl,
        address: str,
        clock: Clock,
        timers: TimerHeap,
        on_changed: Callable[[], None],
    ) -> None:
        """`on_changed` is called when the credentials or the grant of a subscription expire."""
        self.identity: Identity = ANONYMOUS
        self.access: ClientAccess | None = None  # None: the client may do everything
        self.nonce = new_nonce(control)
        self._control = control
        self._address = address
        self._clock = clock
        self._timers = timers
        self._on_changed = on_changed
        self._until_ms = math.inf
        self._timer: Timer | None = None

    def begin(self, identity: Identity) -> ClientAccess | None:
        """Look up and return the grants, after a login or a change of the access document."""
        self.identity = identity
        self.access = self._control.access_of(identity, self._address)
        self._until_ms = math.inf
        # An `expires_ms` of 0 means that the credentials never expire.
        self._recheck_by(identity.expires_ms or math.inf)
        return self.access

    def is_expired(self) -> bool:
        """Return whether the credentials of the client have expired."""
        return 0 < self.identity.expires_ms <= self._clock.real_ms()

    def end(self) -> None:
        """Cancel the timer, because the session has closed."""
        self._cancel_timer()
        # This ends a reference cycle, so that the buffers of the session are freed at once.
        self._on_changed = lambda: None

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _recheck_by(self, until_ms: float) -> None:
        """Make sure that the access is checked again no later than `until_ms`."""
        if until_ms < self._until_ms:
            self._until_ms = until_ms
            self._cancel_timer()
            deadline_s = self._clock.monotonic_s() + (until_ms - self._clock.real_ms()) / 1000
            self._timer = self._timers.at(deadline_s, self._on_changed)

    def may_publish(self, frame: Publish) -> bool:
        """Return whether the client may publish this core message."""
        access = self.access
        if access is None:
            return True
        decision = access.decide("publish", frame.subject)
        if decision.is_conditional:
            return access.is_message_permitted(decision, len(frame.payload))
        return decision.is_permitted

    def may_subscribe(self, sub: Subscription) -> bool:
        """Return whether the client may subscribe, and set the filter `sub.may_receive`."""
        access = self.access
        sub.may_receive = None
        if access is None:
            return True
        if sub.subject.startswith(COMMAND_PREFIX):
            address, token = subscribed_address(sub.subject)
            decision = access.decide("receive", address, is_owner=bool(token))
        else:
            decision = access.decide("subscribe", sub.subject)
            if decision.is_conditional:
                sub.may_receive = lambda subject: access.decide("subscribe", subject).is_permitted
        self._recheck_by(decision.valid_until_ms)
        if decision.is_permitted:
            return True
        if sub.subject.startswith(INBOX_PREFIX) or tenant_of_inbox(sub.subject):
            # Replies to the client's own commands need no grant, and bypass the filter. So an
            # inbox is permitted, but receives no core message.
            sub.may_receive = lambda _: False
            return True
        return False
