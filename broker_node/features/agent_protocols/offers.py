"""Calls to the agents of mq9 that *offer* themselves to another protocol, with a tag.

A call is a task. The protocol's subclass of `Caller` uses `find` and `submit`, then `read` and
`answer` until the task has ended, and then `outcome`.

The offer is a tag, because every client can set one, and the registry indexes it.
"""

from base64 import b64decode
from typing import Final

import msgspec

from broker_node.core import Agent, Author, Broker, Port, Principal
from broker_node.features.agent_protocols.proxy import PROTOCOL, Json, Proxy, as_text, once
from mq9.common.config.limits import FOREIGN_RESULT_BYTES_MAX
from mq9.common.files.exact_json import verbatim
from mq9.common.files.json_depth import shallow
from mq9.errors import Mq9Error, error
from mq9.protocol.consent import consent_in
from mq9.protocol.headers import with_lines

READ_WAIT_MS: Final = 10_000  # So often, a protocol can tell its client that the task is alive.
_RATE_WAITS_MAX: Final = 30
_LAST_EVENT: Final = 1 << 31  # As `after` of TASK.GET, it excludes all events.


class Caller(Proxy):
    """One call of a client of another protocol to an agent of mq9.

    All methods raise an Mq9Error. Set `address` and `task` to continue with an earlier task.
    """

    address = ""  # of the agent's mailbox
    task = ""
    has_ended = False
    _cursor: str | None = None

    async def find(self, tag: str, name: str) -> Json:
        """The agent as DISCOVER returns it, also if it is offline."""
        reply = await self.call(
            "AGENT.DISCOVER", {"tags": [tag], "prefix": name, "name": name, "status": "any"}
        )
        found: list[Json] = [each for each in reply["agents"] if each["name"] == name]
        if found:
            return found[0]
        if reply.get("partial"):
            raise error("UNAVAILABLE", reason="a broker does not reply")
        raise error("AGENT_NOT_FOUND")

    async def submit(
        self, address: str, value: object, once_id: str = "", lines: bytes = b""
    ) -> bool:
        """Open the task, with additional header `lines`.

        Returns False if `once_id`, which must be valid in a header, names an earlier task. Its
        input can differ, because the requesters also send later messages under this id.
        """
        kind = b"text" if isinstance(value, str) else b"json"
        lines += b"mq9-task: new\r\nmq9-type: %b\r\n" % kind
        if once_id:
            lines += b"mq9-use-existing: 1\r\n"
        header = with_lines(once(once_id), lines)
        reply = await self.call(f"MSG.SEND.{address}", as_text(value).encode(), header)
        if not reply.get("task"):
            raise error("FORBIDDEN", reason="the content policy has put the message in quarantine")
        self.address = address
        self.task = reply["task"]
        return not reply.get("duplicate")

    async def read(self, wait_ms: int = READ_WAIT_MS) -> list[Json]:
        """Return the next items of TASK.STREAM, including questions, or none after `wait_ms`.

        Call this until `has_ended` is set.
        """
        body = {"after": self._cursor, "questions": True, "max_wait_ms": wait_ms}
        try:
            reply = await self._follow("STREAM", body)
        except Mq9Error as failure:
            if failure.code != "TASK_EVICTED":
                raise
            self.has_ended = True  # `outcome` has the result, or the same error
            return []
        self._cursor = reply["next"]
        self.has_ended = reply["ended"]
        return list(reply["parts"])

    async def _follow(self, verb: str, body: Json) -> Json:
        """Run a TASK command for this call, and repeat it while a rate limit refuses it.

        These requests count for the `rate` of a grant, which must not end a call that it has
        permitted.
        """
        command = f"TASK.{verb}.{self.address}.{self.task}"
        for _ in range(_RATE_WAITS_MAX):
            try:
                return await self.call(command, body)
            except Mq9Error as failure:
                if not self._is_rate_limit(failure):
                    raise
            await self.sleep(1)  # the period of a rate
        return await self.call(command, body)

    def _is_rate_limit(self, failure: Mq9Error) -> bool:
        """Whether a request was forbidden although the client has the grant."""
        access = self.client.access
        address = self.full(self.address).encode()
        if failure.code != "FORBIDDEN" or not access:
            return False
        return access.decide("send", address).is_permitted

    async def outcome(self) -> Json:
        """Return the reply of TASK.GET with its open questions, and without events.

        A result that is stored as an object is downloaded, and included as text.
        """
        fields = {"after": _LAST_EVENT, "questions_mark": "", "redact": True}
        task = await self._follow("GET", fields)
        if task.get("result_object"):
            task["result"] = await self._download(task["result"]["$object"])
        return task

    async def _download(self, file: Json) -> str:
        """Return the text of a result that is stored as an object."""
        is_small_text = file.get("type") != "bytes" and file["size"] <= FOREIGN_RESULT_BYTES_MAX
        if not (is_small_text and self.hold(file["size"])):
            reason = f"the result must be text or JSON of up to {FOREIGN_RESULT_BYTES_MAX} bytes"
            raise error("LIMIT_EXCEEDED", reason=reason)
        data = bytearray()
        for part in range(file["parts"]):
            reply = await self.call(f"OBJECT.GET.{self.address}", {"id": file["id"], "part": part})
            data += b64decode(reply["data"])
        return data.decode(errors="replace")

    async def answer(self, text: object, question_id: str | None = None, once_id: str = "") -> None:
        """Answer a question, by default the oldest one.

        If the question takes no text, the text is read as a word for yes or no, or else as JSON.
        """
        command = f"TASK.ANSWER.{self.address}.{self.task}"
        try:
            await self.call(command, {"id": question_id, "answer": text}, once(once_id))
        except Mq9Error as failure:
            if failure.code != "INVALID_REQUEST" or not isinstance(text, str):
                raise
            consent = consent_in(text)
            decoder = msgspec.json.Decoder(float_hook=verbatim)
            try:
                value = decoder.decode(shallow(text)) if consent is None else consent
            except msgspec.DecodeError:
                raise failure from None
            await self.call(command, {"id": question_id, "answer": value}, once(once_id))

    def cancel(self, reason: str) -> None:
        if self.task and not self.has_ended:
            self.tell(f"TASK.CANCEL.{self.address}.{self.task}", {"reason": reason})


def port_of(broker: Broker, agent: Agent) -> Port:
    """Return a port for one publication about an agent, with the present rights of its user."""
    port = Port(broker, PROTOCOL)
    if agent.account:  # The operator has none.
        author = Author(agent.account, frozenset(), "::")  # This address is in no named network.
        port.access = broker.access.access_of_author(author)
        port.account = Principal(agent.account)
    return port
