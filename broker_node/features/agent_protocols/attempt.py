"""One call of an agent of another protocol, with its lease, live output, questions and outcome.

A question ends the lease, and its answer is a new message. The call stays open meanwhile. If it is
lost, the next attempt begins with the input again, and gives the same questions the same answers.
The snapshot of the task has what it needs for this.
"""

from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec

from broker_node.core import ignore_result
from broker_node.features.agent_protocols.proxy import CoroutineQueue, Json, Proxy, once
from mq9.common.config.bounds import internal_bound
from mq9.errors import Mq9Error
from mq9.protocol.task_states import ENDED

if TYPE_CHECKING:
    from broker_node.features.agent_protocols.worker import Worker

# The clients have the same group, so that an agent that moves to mq9 continues where it was.
GROUP: Final = "default"
LEASE_MS: Final = 15_000
WAIT_MS: Final = 60_000
_PART_CHARS: Final = 10_000  # fits into a part of live output also if JSON needs six bytes for each
_PARTS_PER_REQUEST: Final = internal_bound("agent_protocols.attempt.parts_per_request", 100)
_RENEW_S: Final = LEASE_MS / 1000 / 3  # One renewal can be late.
_PASS_ON_S: Final = 0.25  # the delay of an answer that is released for another instance
_FINAL_CODES: Final = ("POLICY_VIOLATION", "PAYLOAD_TOO_LARGE")  # They end the task as failed.
_NOT_TEXT: Final = frozenset(("mq9-object", "mq9-files", "mq9-sealed"))


class Failure(Exception):
    """A call of an agent has ended without a result.

    With a `state`, such as `rejected`, the task ends. Otherwise it is retried.
    """

    def __init__(self, reason: str, state: str = "", delay_s: float | None = None) -> None:
        super().__init__(reason)
        self.reason = reason
        self.state = state
        self.delay_s = delay_s


class _Snapshot(msgspec.Struct):
    """What a task stores with a question: its input, the earlier answers, and that question."""

    text: str
    answers: list[tuple[str, str]]
    question: str
    holder: str  # a subject that has a subscriber while the call is open


class Attempt(Proxy):
    """One attempt to process a message, as `Worker.perform` gets it.

    Up to three coroutines run: `_run` calls the agent, `_renew` keeps the lease, and `_watch`
    follows the task. When the attempt closes, `perform` ends at its `await`.

    `fence` is set while the attempt has a lease to settle. If it closes then, and the task is not
    canceled, the message is retried.
    """

    def __init__(self, worker: Worker, message: Json) -> None:
        super().__init__(worker.broker, worker.client)
        self.task: str = message.get("task", "")  # a secret; empty for a plain message
        self.text = _text_of(message)  # the input of the task
        self.headers = _headers_of(message)
        # the questions so far, also of earlier attempts, with their answers
        self.answers: list[tuple[str, str]] = []
        self.fence: str = message["fence"]  # empty while a question is open
        self.is_canceled = False
        self.is_answered = False  # The answer waits in the mailbox.
        self.message = message  # the latest one: the input, or an answer
        self._worker = worker
        self._path = f"{worker.address}.{self.task}"
        self._answers: CoroutineQueue[str] = CoroutineQueue(self.broker)
        self._questions_asked = 0  # in this attempt
        self._parts_sent = 0  # of live output, under the present lease
        self._generation = 0  # of the task, when it has stored the latest question
        self._holder = ""  # as in `_Snapshot`
        self._is_asking = False
        self._wants_answers = True
        self.spawn(self._run())
        self.spawn(self._renew())

    async def output(self, *texts: str) -> None:
        """Add to the live output."""
        parts = [
            text[start : start + _PART_CHARS]
            for text in texts
            for start in range(0, len(text), _PART_CHARS)
        ]
        while parts and self.task and self.fence:
            batch = parts[:_PARTS_PER_REQUEST]
            parts = parts[_PARTS_PER_REQUEST:]
            body = {"fence": self.fence, "number": self._parts_sent + 1, "parts": batch}
            self._parts_sent += len(batch)
            with suppress(Mq9Error):  # The parts count as omitted; `_renew` notices a lost lease.
                await self.call(f"TASK.EMIT.{self._path}", body)

    async def ask(self, question: str, state: str = "input-required") -> str | None:
        """Ask the caller a question, and return its answer; None after `stop_asking`."""
        if not self.task:
            raise Failure("the agent has asked a question, which needs a task", "rejected")
        index = self._questions_asked
        self._questions_asked += 1
        if index < len(self.answers):
            earlier_question, earlier_answer = self.answers[index]
            if earlier_question == question:
                return earlier_answer
        if not self._wants_answers:
            return None

        del self.answers[index:]  # From here on, the agent differs from its earlier attempt.
        if not self._holder:
            self._holder = self.listen(ignore_result).decode()
        snapshot = _Snapshot(self.text, self.answers, question, self._holder)
        # The state changes first, because the answer can overtake the reply to the update.
        fence = self.fence
        self.fence = ""
        self._is_asking = True
        try:
            task = await self._update(fence=fence, state=state, event=question, snapshot=snapshot)
        except Mq9Error:
            self.fence = fence
            self._is_asking = False
            raise
        self._generation = task["generation"]
        self._worker.capacity.wake()
        return await self._answer_to(question)

    async def _answer_to(self, question: str) -> str | None:
        answer = await self._answers.get() if self._wants_answers else None
        if answer is not None:
            _check_text(self.message)
            self.answers.append((question, answer))
        return answer

    def stop_asking(self) -> None:
        """Stop waiting for answers, because the agent has ended its call without one."""
        self._wants_answers = False
        self._answers.wake()

    def take_answer(self, message: Json) -> bool:
        """Continue with the next message of the task, if a question is open."""
        if not self._is_asking:
            return False
        self.message = message
        self.fence = message["fence"]
        self._parts_sent = 0
        self._is_asking = self.is_answered = False
        self._answers.put(_text_of(message))
        return True

    def on_closing(self) -> None:
        if self.fence and not self.is_canceled:
            self.tell(
                f"MSG.ACK.{self._worker.address}",
                self._outcome("retry", reason="the agent has gone offline"),
            )
        del self._worker.attempts[self]
        self._worker.capacity.wake()

    async def _run(self) -> None:
        """Call the agent, report the outcome, and close."""
        try:
            _check_text(self.message)
            if "mq9-cleanup" in self.headers:  # The agent would take the input for new work.
                raise Failure(
                    "this agent cannot clean up after the steps of another kind of worker",
                    "rejected",
                )
            if not self.hold(len(self.text)):
                self._worker.release(self.message, LEASE_MS / 1000)
            elif self.task and not await self._load():
                self._worker.release(self.message, _PASS_ON_S)
            else:
                await self._complete(await self._worker.perform(self))
        except Failure as failure:
            await self._fail(failure)
        except Mq9Error as failure:
            state = "failed" if failure.code in _FINAL_CODES else ""
            await self._fail(Failure(failure.text, state))
        self.fence = ""
        self.close()

    async def _load(self) -> bool:
        """Load the task, and restore the input and the answers from its snapshot.

        Return False if the message is an answer for which another instance of the agent waits.
        """
        task = await self.call(f"TASK.GET.{self._path}", {"fence": self.fence, "limit": 1})
        # The conversion fails without a snapshot, or with that of another kind of worker.
        with suppress(msgspec.ValidationError):
            saved = msgspec.convert(task.get("snapshot"), _Snapshot)
            if self.broker.core.has_subscribers(saved.holder.encode()):
                return False
            # The message is not the input, but the answer to the saved question.
            self.answers = [*saved.answers, (saved.question, self.text)]
            self.text = saved.text
        self.spawn(self._watch(task))
        return True

    async def _watch(self, task: Json) -> None:
        """Tell the worker when an answer waits, and close when the task has ended."""
        while task["state"] not in ENDED:
            task = await self.call(
                f"TASK.GET.{self._path}",
                {"after": task["generation"], "limit": 1, "max_wait_ms": WAIT_MS},
            )
            self.is_answered = self._is_asking and task["state"] == "submitted"
            self._worker.capacity.wake()
        self.is_canceled = True
        self.close()

    async def _renew(self) -> None:
        """Renew the lease regularly. Its loss raises an error, which closes the attempt."""
        while True:
            await self.sleep(_RENEW_S)
            fence = self.fence
            if not fence:
                continue
            renewal = self._outcome("working", ack_wait_ms=LEASE_MS)
            try:
                await self.call(f"MSG.ACK.{self._worker.address}", renewal)
            except Mq9Error as failure:
                if fence == self.fence:  # Otherwise a question has ended that lease meanwhile.
                    self.is_canceled = failure.code == "TASK_ENDED"
                    raise

    async def _complete(self, result: object) -> None:
        """Complete the task with the agent's result, or acknowledge a plain message."""
        if not self.task:
            await self._acknowledge("done")
            return
        if not self.fence:  # The agent has finished without the answer to its question.
            try:
                await self._update(if_generation=self._generation, state="completed", result=result)
            except Mq9Error as failure:
                if failure.code != "TASK_CHANGED":
                    raise
                await self._answers.get()  # The answer is on its way, with a new lease.
        if self.fence:
            await self._update(fence=self.fence, state="completed", result=result)

    async def _fail(self, failure: Failure) -> None:
        """Retry the message. A final failure ends the task, or makes a dead letter."""
        if not self.fence:
            return  # The question stays open, and its answer begins the next attempt.
        if not failure.state:
            await self._acknowledge("retry", reason=failure.reason, delay=failure.delay_s)
        elif self.task:
            await self._update(fence=self.fence, state=failure.state, reason=failure.reason)
        else:
            await self._acknowledge("dead", reason=failure.reason)

    async def _update(self, **fields: object) -> Json:
        return await self.call(f"TASK.UPDATE.{self._path}", fields, once())

    async def _acknowledge(self, outcome: str, **fields: object) -> None:
        await self.call(f"MSG.ACK.{self._worker.address}", self._outcome(outcome, **fields), once())

    def _outcome(self, outcome: str, **fields: object) -> Json:
        """Return the body of a MSG.ACK for the present lease."""
        return {
            "group_name": GROUP,
            "msg_id": self.message["msg_id"],
            "fence": self.fence,
            "outcome": outcome,
            **fields,
        }


def _headers_of(message: Json) -> dict[str, str]:
    return {name.lower(): value for name, value in (message.get("headers") or {}).items()}


def _text_of(message: Json) -> str:
    """Return the text of a message. TASK.ANSWER stores even a text as JSON, so that is decoded."""
    if _headers_of(message).get("mq9-type") == "json":
        with suppress(msgspec.DecodeError):
            return msgspec.json.decode(message["payload"], type=str)
    return str(message["payload"])


def _check_text(message: Json) -> None:
    """Raise Failure unless the message is plain text or JSON."""
    if message["payload_encoding"] == "base64" or not _NOT_TEXT.isdisjoint(_headers_of(message)):
        raise Failure(
            "this agent takes only text and JSON: no bytes, files or sealed messages", "rejected"
        )
