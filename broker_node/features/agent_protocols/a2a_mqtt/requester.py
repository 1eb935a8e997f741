"""The broker as the requester of the profile: it gives the tasks of a mailbox to a connected agent."""

from __future__ import annotations

import secrets
from collections.abc import Callable
from contextlib import suppress
from hashlib import sha256
from typing import Final
from uuid import UUID, uuid4

import msgspec

from broker_node.core import Broker, Client, Port, PublishOptions, card_of
from broker_node.features.agent_protocols.a2a_mqtt import wire
from broker_node.features.agent_protocols.attempt import Attempt, Failure
from broker_node.features.agent_protocols.proxy import (
    CoroutineQueue,
    Json,
    as_text,
    subscription_of,
)
from broker_node.features.agent_protocols.worker import Worker
from mq9.errors import Mq9Error
from mq9.nats.frames import Publish
from mq9.protocol.task_states import ASKING, ENDED

_FIRST_REPLY_S: Final = 15  # these three are the defaults of the profile
_IDLE_S: Final = 30
_TRIES_MAX: Final = 3
_PROBE: Final = b"state-"  # begins the correlation data of a GetTask
_CARD_FIELDS: Final = ("ttl", "protocol", "agent_card")


class MqttWorker(Worker):
    """One agent on one connection. It gets tasks while it has a card, and subscribes to its request topic."""

    def __init__(
        self, broker: Broker, client: Client, place: bytes, on_closed: Callable[[], object]
    ) -> None:
        super().__init__(broker, client)
        self.place = place
        self.calls: dict[bytes, A2aCall] = {}  # by reply subject
        self.method = ""  # empty while the agent is offline
        self._on_closed = on_closed
        self._lookups: CoroutineQueue[int] = CoroutineQueue(broker)  # the seconds before each
        self.watch(wire.DISCOVERY + place, self._on_card)
        self.spawn(self._look_up())

    def use_card(self, fields: Json) -> None:
        """Register the agent with the fields of its card's registration."""
        capabilities = (card_of(fields) or {}).get("capabilities")
        can_stream = isinstance(capabilities, dict) and capabilities.get("streaming")
        self.method = "SendStreamingMessage" if can_stream else "SendMessage"
        self._registered = None  # the publication has registered the agent without a heartbeat
        self.announce(wire.name_of(self.place), {name: fields.get(name) for name in _CARD_FIELDS})

    def find_card(self, delay_s: int = 0) -> None:
        """Look up the card of the agent, which another connection may have published.

        Only a card that the registry has accepted counts.
        """
        self.check()
        if not self._lookups.items:
            self._lookups.put(delay_s)

    def _on_card(self, card: Publish) -> None:
        if b"mqtt-retain" not in wire.properties_of(card):
            return
        if wire.is_offline(card):
            self.method = ""
            self._lookups.items.clear()
            self._go_offline()
        else:
            self.find_card(1)  # its publisher registers it meanwhile

    async def _look_up(self) -> None:
        replies: CoroutineQueue[Json | Mq9Error] = CoroutineQueue(self.broker)
        while True:
            if delay_s := await self._lookups.get():
                await self.sleep(delay_s)
            if self.method or delay_s is None:
                continue
            # The agent needs no grant to find itself. A new subscription, unlike a card, also ends the status `offline`.
            search = {"name": wire.name_of(self.place), "status": None if delay_s else "any"}
            Port(self.broker, wire.PROTOCOL).call(b"AGENT.DISCOVER", search, Json, replies.put)
            reply = await replies.get()
            if not isinstance(reply, dict) or (reply.get("partial") and not reply["agents"]):
                await self.sleep(1)  # for the election
                self.find_card(delay_s)
            elif (
                reply["agents"]
                and reply["agents"][0].get("protocol") == wire.PROTOCOL
                and not self.method
            ):
                self.use_card(msgspec.json.decode(reply["agents"][0]["agent_info"]))

    def is_listening(self) -> bool:
        return (
            bool(self.method)
            and subscription_of(self.broker, self.client, wire.REQUEST + self.place) is not None
        )

    def close(self) -> None:
        if not self.is_closed:
            self._on_closed()
        super().close()

    async def perform(self, attempt: Attempt) -> object:
        call = A2aCall(self, attempt)
        self.calls[call.subject] = call
        try:
            return await call.run()
        except msgspec.ValidationError as failure:
            raise Failure(f"the reply of the agent is not A2A: {failure}") from None
        finally:
            del self.calls[call.subject]
            call.cancel()


class _Error(msgspec.Struct):
    code: int = wire.INTERNAL
    message: str = ""


class _Response(msgspec.Struct):
    result: Json | None = None
    error: _Error | None = None


class A2aCall:
    """One attempt to run a task at an A2A agent.

    Each attempt is a new task for the agent, which would answer a known id with the earlier
    failure.
    """

    def __init__(self, worker: MqttWorker, attempt: Attempt) -> None:
        self._worker, self._attempt = worker, attempt
        self.subject = attempt.listen(self.on_reply, wire.REPLY + worker.place + b".")
        self._place = worker.place  # another one after a handover
        self._task = str(uuid4())
        conversation = attempt.headers.get("mq9-session") or attempt.task or self._task
        self._context = str(UUID(bytes=sha256(conversation.encode()).digest()[:16], version=4))
        self._replies: CoroutineQueue[Publish] = CoroutineQueue(worker.broker)
        self._turn = b""  # ends the correlation data of all requests since the last question
        self._artifacts: dict[str, list[Json]] = {}
        self._is_full = self._has_ended = False

    def on_reply(self, message: Publish) -> None:
        if self._is_full or not wire.properties_of(message).get(wire.CORRELATION, b"").endswith(
            self._turn
        ):
            return
        self._is_full = not self._attempt.hold(len(message.header) + len(message.payload))
        self._replies.put(message)

    async def run(self) -> object:
        status = await self._exchange(self._attempt.text)
        while status.name in ASKING:
            status = await self._exchange(
                await self._attempt.ask(as_text(status.value), status.name) or ""
            )
        self._has_ended = True
        if status.name != "completed":  # an agent that stops cancels its tasks
            reason = as_text(status.value) or f"the agent reports the state {status.name}"
            raise Failure(reason, "rejected" if status.name == "rejected" else "")
        return (
            wire.value_of([part for parts in self._artifacts.values() for part in parts])
            if self._artifacts
            else status.value
        )

    def cancel(self) -> None:
        if not self._has_ended and not self._worker.is_closed:
            with suppress(Mq9Error):  # after a handover, the grant can be missing
                self._send("CancelTask", {"id": self._task})

    async def _exchange(self, text: str) -> wire.Status:
        """Send a message, and read until the task ends or asks."""
        self._turn = secrets.token_hex(8).encode()
        self._replies.items.clear()
        params = {
            "message": wire.message_of(
                "ROLE_USER", text, taskId=self._task, contextId=self._context
            )
        }
        reply = await self._request(self._worker.method, params)
        while True:
            update = self._read(reply)
            self._artifacts.update(
                {each.artifact_id: each.parts for each in update.artifacts or ()}
            )
            if (artifact := update.artifact) is not None:
                if not update.append:
                    self._artifacts[artifact.artifact_id] = []
                self._artifacts.setdefault(artifact.artifact_id, []).extend(artifact.parts)
                if update.append or not update.last_chunk:
                    await self._attempt.output(as_text(wire.value_of(artifact.parts)))
            if update.status.name in (*ENDED, *ASKING):
                return update.status
            await self._attempt.output(as_text(update.status.value))
            reply = await self._replies.get(_IDLE_S) or await self._request(
                "GetTask", {"id": self._task}
            )

    async def _request(self, method: str, params: Json) -> Publish:
        for number in range(_TRIES_MAX):
            self._send(method, params)
            if (reply := await self._replies.get(_FIRST_REPLY_S + (1 << number))) is not None:
                return reply
        raise Failure("the agent does not reply")

    def _send(self, method: str, params: Json) -> None:
        correlation = _PROBE * (method == "GetTask") + secrets.token_hex(4).encode() + self._turn
        fields = {"id": correlation.decode(), "method": method, "params": params}
        request = wire.rpc(wire.REQUEST + self._place, correlation, fields, self.subject)
        if self._place == self._worker.place:
            wire.deliver(self._worker.broker, self._worker.client, request)
        else:
            self._worker.port.publish(request, PublishOptions())

    def _read(self, reply: Publish) -> wire.Update:
        if self._is_full:
            raise Failure("the replies of the agent need too much memory")
        properties = wire.properties_of(reply)
        responder = properties.get(b"a2a-responder-agent-id", b"").replace(b".", b"//")
        self._place = (
            wire.place_in(b"%b.%b" % (self._place.rpartition(b".")[0], responder), b"")
            or self._place
        )
        response, is_probe = (
            msgspec.convert(wire.object_in(reply), _Response),
            properties[wire.CORRELATION].startswith(_PROBE),
        )
        # The Python SDK answers GetTask with an error, which shows that it is alive.
        if (problem := response.error) is not None and (
            not is_probe or problem.code == wire.TASK_NOT_FOUND
        ):
            self._has_ended = True
            may_pass = problem.code in (
                wire.EXPIRED,
                wire.UNAVAILABLE,
                wire.INTERNAL,
                wire.TASK_NOT_FOUND,
            )
            raise Failure(f"{problem.message} ({problem.code})", "" if may_pass else "rejected")
        update = wire.update_in(response.result or {})
        if update.artifact is None and not update.artifacts:
            self._attempt.hold(-len(reply.header) - len(reply.payload))
        return wire.Update() if is_probe and update.status.name == "working" else update
