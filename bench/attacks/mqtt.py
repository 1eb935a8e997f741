"""Attacks with the sessions, filters, wills and retained messages of MQTT."""

import time
from collections.abc import Iterator
from itertools import count
from typing import Any, Final

from bench.attacks.target import PASSWORD, Attack, Target, no_attack
from broker_node.protocols.mqtt.wire.packets import Properties, Publish
from tests.protocols.mqtt.raw import RawDevice

SESSIONS: Final = 2000


def _connect(target: Target, client_id: str, **values: Any) -> RawDevice:
    return RawDevice(target.mqtt_port).connect(
        client_id, user="user0", password=PASSWORD.encode(), **values
    )


def matching_sessions(target: Target) -> Iterator[None]:
    """Publish to a topic for which many persistent sessions wait."""
    for number in range(SESSIONS):
        with _connect(target, str(number), session_expiry_s=600) as device:
            device.subscribe("all/#", qos=1)
    client = target.login(timeout_s=60)
    while True:
        yield
        client.send(b"PUB all.x 0\r\n\r\n" * 50)
        client.flush()


def live_subscriptions(target: Target) -> Iterator[None]:
    """Publish to many own subscriptions."""
    device = _connect(target, "own")
    for group in range(5):
        device.subscribe(*[f"$share/{group}-{number}/all" for number in range(1000)])
    while True:
        yield
        device.send(*[Publish("all", b"")] * 10)
        device.flush()


def many_filters(target: Target) -> Iterator[None]:
    """Fill a session with filters, continue it, and end it."""
    while True:
        yield
        with _connect(target, "large", session_expiry_s=600) as device:
            for part in range(20):
                device.subscribe(*[f"{part}/{number}/+/state" for number in range(1000)], qos=1)
        for is_clean in (False, True):
            with _connect(target, "large", is_clean=is_clean, session_expiry_s=600) as device:
                device.flush()


def retained_searches(target: Target) -> Iterator[None]:
    """Subscribe with filters that match none of many retained messages."""
    device = _connect(target, "reader")
    for part in range(100):
        device.send(
            *[Publish(f"home/{part}/{number}/state", b"x", retain=True) for number in range(100)]
        )
        device.publish("home", b"x", retain=True)
    while True:
        yield
        device.subscribe(*[f"+/+/+/{number}" for number in range(1000)])


def wills_at_once(target: Target) -> Iterator[None]:
    """Let many sessions with retained wills expire in the same second."""
    end_s = time.monotonic() + 10
    for number in range(SESSIONS):
        will = Publish(f"gone/{number}", b"x", 1, True, properties=Properties(will_delay_s=600))
        _connect(
            target, str(number), will=will, session_expiry_s=max(round(end_s - time.monotonic()), 1)
        ).close()
    # the measurement begins with the first expiry
    time.sleep(max(end_s - time.monotonic() - 0.5, 0))
    return no_attack(target)


def large_wills(target: Target) -> Iterator[None]:
    """Leave sessions with large wills, also after the share of the user is full."""
    will = Publish("gone", b"x" * 60_000, properties=Properties(will_delay_s=600))
    for number in count():
        _connect(target, str(number), will=will, session_expiry_s=600).close()
        yield


ATTACKS: Final[dict[str, Attack]] = {
    "MQTT, messages to 2,000 sessions": matching_sessions,
    "MQTT, messages to 5,000 subscriptions": live_subscriptions,
    "MQTT, a session with 20,000 filters": many_filters,
    "MQTT, 1,000 filters, 10,000 retained": retained_searches,
    "MQTT, 2,000 wills at once": wills_at_once,
    "MQTT, large wills without end": large_wills,
}
