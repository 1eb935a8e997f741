"""An unmodified paho client as a device, with methods that wait for the answer of the broker."""

import ssl
import threading
from collections.abc import Callable
from contextlib import suppress
from itertools import cycle
from typing import Any, Final, Self

from paho.mqtt import client as paho
from paho.mqtt.enums import CallbackAPIVersion, MessageState, MQTTErrorCode, MQTTProtocolVersion
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

HOST: Final = "127.0.0.1"
TIMEOUT_S: Final = 60
VERSIONS: Final = {"3.1.1": MQTTProtocolVersion.MQTTv311, "5.0": MQTTProtocolVersion.MQTTv5}


def properties(packet: int = PacketTypes.PUBLISH, **values: Any) -> Properties:
    """Properties of MQTT 5, by their names in paho."""
    made = Properties(packet)  # type: ignore[no-untyped-call]  # paho has no types for this class
    for name, value in values.items():
        setattr(made, name, value)
    return made


class _Client(paho.Client):
    """Asks for the port before each attempt to connect, as a load balancer would choose one."""

    choose: Callable[[], None]

    def reconnect(self) -> MQTTErrorCode:
        self.choose()
        # After an attempt that fails, paho 2.2 repeats the PUBLISH of a message with a PUBREC. This doubles it on every broker.
        with self._out_message_mutex:
            for message in self._out_messages.values():
                if message.state == MessageState.MQTT_MS_RESEND_PUBREL:
                    message.state = MessageState.MQTT_MS_WAIT_FOR_PUBCOMP
        return super().reconnect()


class Device:
    """`with device:` connects it, also several times. It connects again by itself, to the next one of its ports."""

    def __init__(
        self,
        name: str,
        *ports: int,
        version: str = "3.1.1",
        is_persistent: bool = False,
        websocket: bool = False,
    ) -> None:
        self.name = name
        self.messages: list[paho.MQTTMessage] = []
        # reason code, and whether the session has existed
        self.connects: list[tuple[int, bool]] = []
        self.disconnects: list[int] = []
        self.answers: dict[int, int] = {}  # reason codes by packet id
        self._changed = threading.Condition()
        self._ports = cycle(ports)
        self._options: dict[str, Any] = {}
        if version == "5.0":
            expiry = properties(
                PacketTypes.CONNECT, SessionExpiryInterval=3600 if is_persistent else 0
            )
            self._options = {"clean_start": not is_persistent, "properties": expiry}
        self.client = client = _Client(
            CallbackAPIVersion.VERSION2,
            name,
            clean_session=None if version == "5.0" else not is_persistent,
            protocol=VERSIONS[version],
            transport="websockets" if websocket else "tcp",
        )
        client.choose = lambda: client.connect_async(HOST, next(self._ports), **self._options)
        client.reconnect_delay_set(0.1, 0.1)  # type: ignore[arg-type]  # fractions of a second work too
        client.on_connect = lambda _, __, flags, code, ___: self._note(
            self.connects.append, (code.value, flags.session_present)
        )
        client.on_disconnect = lambda _, __, ___, code, ____: self._note(
            self.disconnects.append, code.value
        )
        client.on_message = lambda _, __, message: self._note(self.messages.append, message)
        client.on_publish = lambda _, __, number, code, ___: self._note(
            self.answers.update, {number: code.value}
        )
        client.on_subscribe = lambda _, __, number, codes, ___: self._note(
            self.answers.update, {number: codes[0].value}
        )

    def _note(self, add: Callable[[Any], None], value: object) -> None:
        with self._changed:
            add(value)
            self._changed.notify_all()

    def with_tls(self, context: ssl.SSLContext) -> Self:
        self.client.tls_set_context(context)
        return self

    def moved_to(self, *ports: int) -> Self:
        """Use these ports from the next connection on."""
        self._ports = cycle(ports)
        return self

    def __enter__(self) -> Self:
        before = len(self.connects)
        self.client.choose()
        self.client.loop_start()
        try:
            self.wait("a CONNACK", lambda: len(self.connects) > before)
        except AssertionError:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.client.disconnect()
        with suppress(AttributeError):  # paho raises it if its thread ends at this moment
            self.client.loop_stop()
        # paho leaves two sockets of its thread to the garbage collector
        self.client._reset_sockets()

    def wait(self, what: str, is_done: Callable[[], bool]) -> None:
        """Wait until packets of the broker have made the condition true."""
        with self._changed:
            assert self._changed.wait_for(is_done, TIMEOUT_S), (
                f"{self.name} still waits for {what}; it has {len(self.messages)} messages and {len(self.answers)} answers,"
                f" its last connects are {self.connects[-5:]}, and its last disconnects {self.disconnects[-5:]}"
            )

    def _answer(self, number: int | None) -> int:
        assert number is not None, f"{self.name} is not connected"
        self.wait(f"the answer to packet {number}", lambda: number in self.answers)
        return self.answers[number]

    def subscribe(self, pattern: str, qos: int = 1) -> int:
        """Returns the granted QoS, or a reason code."""
        return self._answer(self.client.subscribe(pattern, qos)[1])

    def publish(
        self, topic: str, payload: str | bytes, qos: int = 1, *, retain: bool = False, **values: Any
    ) -> int:
        """Returns the reason code. `values` are properties."""
        return self._answer(
            self.client.publish(
                topic, payload, qos, retain, properties(**values) if values else None
            ).mid
        )

    def take(self, count: int = 1) -> list[paho.MQTTMessage]:
        """Remove the next messages from `messages`."""
        self.wait(f"{count} messages", lambda: len(self.messages) >= count)
        with self._changed:
            taken, self.messages[:count] = self.messages[:count], []
        return taken

    def texts(self, count: int = 1) -> list[str]:
        """The topic and the payload of the next messages, as `mosquitto_sub -v` prints them."""
        return [f"{message.topic} {message.payload.decode()}" for message in self.take(count)]
