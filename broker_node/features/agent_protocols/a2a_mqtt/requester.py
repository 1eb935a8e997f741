"""The broker as the requester of the profile: it gives a mailbox's tasks to a connected agent.

`MqttWorker` follows the agent's card, and starts an `A2aCall` for each message that worker.py
fetches. The call sends the input as a JSON-RPC request, and reads updates until the task ends or
asks a question. The answer is the next request. If the agent is silent, a GetTask (a *probe*) shows
whether it is alive.
"""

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

# These three are the defaults of the profile.
_FIRST_REPLY_S: Final = 15
_IDLE_S: Final = 30
_TRIES_MAX: Final = 3
_PROBE: Final = b"state-"  # begins the correlation data of a GetTask
_CARD_FIELDS: Final = ("ttl", "protocol", "agent_card")
_RETRYABLE_CODES: Final = (wire.EXPIRED, wire.UNAVAILABLE, wire.INTERNAL, wire.TASK_NOT_FOUND)


class MqttWorker(Worker):
    """One agent on one connection.

    It gets tasks while it has a card, and subscribes to its request topic.
    """

    def __init__(
        self, broker: Broker, client: Client, place: bytes, on_closed: Callable[[], object]
    ) -> None:
        super().__init__(broker, client)
        self.place = place
        self.calls: dict[bytes, A2aCall] = {}  # by reply subject
        self.method = ""  # the JSON-RPC method that sends a message; empty while it is offline
        self._on_closed = on_closed
        # An item asks for a lookup of the card, after so many seconds.
        self._lookups: CoroutineQueue[int] = CoroutineQueue(broker)
        self.watch(wire.DISCOVERY + place, self._on_card)
        self.spawn(self._look_up())

    def use_card(self, fields: Json) -> None:
        """Register the agent with the fields of its card's registration."""
        capabilities = (card_of(fields) or {}).get("capabilities")
        can_stream = isinstance(capabilities, dict) and capabilities.get("streaming")
        self.method = "SendStreamingMessage" if can_stream else "SendMessage"
        self._registered = None  # The publication has registered the agent without a heartbeat.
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
            self.find_card(1)  # Its publisher registers it meanwhile.

    async def _look_up(self) -> None:
        """Serve `find_card`: take the card from the registry, while this worker has none."""
        replies: CoroutineQueue[Json | Mq9Error] = CoroutineQueue(self.broker)
        while True:
            delay_s = await self._lookups.get()
            if delay_s:
                await self.sleep(delay_s)
            if self.method or delay_s is None:
                continue
            # The agent needs no grant to find itself. A new subscription (no delay), unlike a card,
            # also ends the status `offline`.
            status = None if delay_s else "any"
            search = {"name": wire.name_of(self.place), "status": status}
            Port(self.broker, wire.PROTOCOL).call(b"AGENT.DISCOVER", search, Json, replies.put)
            reply = await replies.get()
            if not isinstance(reply, dict) or (reply.get("partial") and not reply["agents"]):
                await self.sleep(1)  # for the election
                self.find_card(delay_s)
            elif reply["agents"] and not self.method:
                agent = reply["agents"][0]
                if agent.get("protocol") == wire.PROTOCOL:
                    self.use_card(msgspec.json.decode(agent["agent_info"]))

    def is_listening(self) -> bool:
        if not self.method:
            return False
        return subscription_of(self.broker, self.client, wire.REQUEST + self.place) is not None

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
    """The error in a JSON-RPC response."""

    code: int = wire.INTERNAL
    message: str = ""


class _Response(msgspec.Struct):
    """A JSON-RPC response."""

    result: Json | None = None
    error: _Error | None = None


class A2aCall:
    """One attempt to run a task at an A2A agent.

    Each attempt is a new task for the agent, which would answer a known id with the earlier
    failure.
    """

    def __init__(self, worker: MqttWorker, attempt: Attempt) -> None:
        self._worker = worker
        self._attempt = attempt
        self.subject = attempt.listen(self.on_reply, wire.REPLY + worker.place + b".")
        self._place = worker.place  # A reply can hand the task over to another agent.
        self._task = str(uuid4())
        conversation = attempt.headers.get("mq9-session") or attempt.task or self._task
        self._context = str(UUID(bytes=sha256(conversation.encode()).digest()[:16], version=4))
        self._replies: CoroutineQueue[Publish] = CoroutineQueue(worker.broker)
        self._turn = b""  # ends the correlation data of all requests since the last question
        self._artifacts: dict[str, list[Json]] = {}  # the parts of each artifact, by its id
        self._is_full = False  # The replies have exceeded the user's share of memory.
        self._has_ended = False  # The agent has ended its task, which then needs no CancelTask.

    def on_reply(self, message: Publish) -> None:
        """Queue a reply of the agent, unless it belongs to an earlier turn."""
        if self._is_full:
            return
        correlation = wire.properties_of(message).get(wire.CORRELATION, b"")
        if not correlation.endswith(self._turn):
            return
        self._is_full = not self._attempt.hold(len(message.header) + len(message.payload))
        self._replies.put(message)

    async def run(self) -> object:
        """Return the result of the task, after all its questions. Raises Failure."""
        status = await self._exchange(self._attempt.text)
        while status.name in ASKING:
            answer = await self._attempt.ask(as_text(status.value), status.name)
            status = await self._exchange(answer or "")
        self._has_ended = True
        if status.name != "completed":  # An agent that stops cancels its tasks.
            reason = as_text(status.value) or f"the agent reports the state {status.name}"
            raise Failure(reason, "rejected" if status.name == "rejected" else "")
        if not self._artifacts:
            return status.value
        return wire.value_of([part for parts in self._artifacts.values() for part in parts])

    def cancel(self) -> None:
        """Cancel the task at the agent, if it may still be running."""
        if not self._has_ended and not self._worker.is_closed:
            with suppress(Mq9Error):  # After a handover, the grant can be missing.
                self._send("CancelTask", {"id": self._task})

    async def _exchange(self, text: str) -> wire.Status:
        """Send a message, and read until the task ends or asks."""
        self._turn = secrets.token_hex(8).encode()
        self._replies.items.clear()
        message = wire.message_of("ROLE_USER", text, taskId=self._task, contextId=self._context)
        reply = await self._request(self._worker.method, {"message": message})
        while True:
            update = self._read(reply)
            await self._collect_artifacts(update)
            if update.status.name in (*ENDED, *ASKING):
                return update.status
            await self._attempt.output(as_text(update.status.value))
            reply = await self._next_reply()

    async def _collect_artifacts(self, update: wire.Update) -> None:
        """Keep the artifacts of an update. One that arrives in chunks is also live output."""
        for whole in update.artifacts or ():
            self._artifacts[whole.artifact_id] = whole.parts
        artifact = update.artifact
        if artifact is None:
            return
        if not update.append:
            self._artifacts[artifact.artifact_id] = []
        self._artifacts.setdefault(artifact.artifact_id, []).extend(artifact.parts)
        is_chunk = update.append or not update.last_chunk
        if is_chunk:
            await self._attempt.output(as_text(wire.value_of(artifact.parts)))

    async def _next_reply(self) -> Publish:
        """Return the next reply, and probe an agent that stays silent."""
        reply = await self._replies.get(_IDLE_S)
        if reply is None:
            return await self._request("GetTask", {"id": self._task})
        return reply

    async def _request(self, method: str, params: Json) -> Publish:
        """Repeat a request until any reply arrives, and return that reply. Raises Failure."""
        for number in range(_TRIES_MAX):
            self._send(method, params)
            backoff_s = 1 << number
            reply = await self._replies.get(_FIRST_REPLY_S + backoff_s)
            if reply is not None:
                return reply
        raise Failure("the agent does not reply")

    def _send(self, method: str, params: Json) -> None:
        """Send a request to the worker's own connection, or publish it after a handover."""
        prefix = _PROBE if method == "GetTask" else b""
        correlation = prefix + secrets.token_hex(4).encode() + self._turn
        fields = {"id": correlation.decode(), "method": method, "params": params}
        request = wire.rpc(wire.REQUEST + self._place, correlation, fields, self.subject)
        if self._place == self._worker.place:
            wire.deliver(self._worker.broker, self._worker.client, request)
        else:
            self._worker.port.publish(request, PublishOptions())

    def _read(self, reply: Publish) -> wire.Update:
        """Return the update in a reply. Raises Failure or msgspec.ValidationError."""
        if self._is_full:
            raise Failure("the replies of the agent need too much memory")
        properties = wire.properties_of(reply)
        self._follow_handover(properties)
        response = msgspec.convert(wire.object_in(reply), _Response)
        is_probe = properties[wire.CORRELATION].startswith(_PROBE)
        # The Python SDK answers GetTask with an error, which shows that it is alive.
        problem = response.error
        if problem is not None and (not is_probe or problem.code == wire.TASK_NOT_FOUND):
            self._has_ended = True
            state = "" if problem.code in _RETRYABLE_CODES else "rejected"
            raise Failure(f"{problem.message} ({problem.code})", state)
        update = wire.update_in(response.result or {})
        if update.artifact is None and not update.artifacts:  # Only artifacts stay in memory.
            self._attempt.hold(-len(reply.header) - len(reply.payload))
        if is_probe and update.status.name == "working":
            return wire.Update()
        return update

    def _follow_handover(self, properties: dict[bytes, bytes]) -> None:
        """Send further requests to the agent of the same unit that a reply names, if any."""
        agent = properties.get(b"a2a-responder-agent-id", b"").replace(b".", b"//")
        unit = self._place.rpartition(b".")[0]
        if place := wire.place_in(b"%b.%b" % (unit, agent), b""):
            self._place = place
