"""Answers the commands of workers from memory, in place of a broker.

The script gives what people and other agents would do.

docs/protocol/basics.md has the commands. This stand-in has no limits, no rights, no lost
requests and no seals.
"""

import base64
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from mq9.client.data.reference import FILES, OBJECT
from mq9.client.data.values import decode_payload, encode_json
from mq9.client.data.wire import encode_message
from mq9.client.replay.journal import FORMAT, SIGNAL, SLEEP, STEP, SUBTASK, WAIT
from mq9.client.requests.agent_addresses import looks_like_address
from mq9.client.runs.snapshots import RECORD
from mq9.client.tasks.task import ENDED
from mq9.common.files import exact_json
from mq9.errors import error
from mq9.protocol.agent_names import address_of
from mq9.protocol.routing import CAPABILITY
from mq9.testing.script import (
    NO_AGENT,
    After,
    AnswerBy,
    Paused,
    Script,
    ScriptError,
    check_answer,
    check_approver,
)
from mq9.testing.stored_tasks import Fields, Letter, StoredTask, StoredTasks

_REACHED_KINDS: Final = (STEP, SLEEP, WAIT, SIGNAL)  # the rows at which `cancel_at` applies


@dataclass(eq=False)
class Asked:
    """One question. A task asks it again if another wait ends first."""

    task: StoredTask
    name: str
    value: Any
    due_ms: int = 0  # of the answer
    answer: Any = None
    is_closed: bool = False


class StandIn:
    """Answers worker commands in place of a broker. `root` is the task that the test opened."""

    root: StoredTask

    def __init__(self, script: Script, function: Callable[..., Any]) -> None:
        self.tasks = StoredTasks()
        self.questions: list[Asked] = []
        self.sent: list[tuple[str, Letter]] = []
        self.names: dict[str, str] = {}  # what the function has written, by address
        self.is_canceled = False
        self._script = script
        self._function = function
        self._answers: dict[Asked, Any] = {}  # also those that have not come yet
        self._objects: dict[str, dict[int, bytes]] = {}  # their parts

    # --- Messages and objects ---------------------------------------------------------------------

    def open_root(self, address: str, letter: Letter) -> Fields:
        """Answer MSG.SEND: open the task of the test, and schedule its scripted signals."""
        self.root = self.tasks.open(address, self._function, letter)
        for name, signal in self._script.signals():
            self._signal_later(name, signal)
        return {"task": self.root.name}

    def _signal_later(self, name: str, signal: After) -> None:
        tasks, value = (
            self.tasks,
            exact_json.decode(encode_json(signal.value, f"the signal {name}")),
        )
        tasks.call_at(
            tasks.now_ms + signal.delay_ms,
            lambda: tasks.signal(self.root, name, value),
            lambda: True,
        )

    def resolve(self, text: str) -> Fields:
        """AGENT.RESOLVE: each text is the name of an agent."""
        address = text if looks_like_address(text) else address_of(text)
        self.names[address] = text
        return {"mail_address": address}

    def put_part(self, part: bytes, headers: dict[str, str]) -> Fields:
        """Answer OBJECT.PUT: store one part of an object."""
        self._objects.setdefault(headers[OBJECT], {})[int(headers["mq9-part"])] = part
        return {}

    def get_part(self, request: Fields) -> Fields:
        """Answer OBJECT.GET with one part of an object."""
        return {"data": base64.b64encode(self._objects[request["id"]][request["part"]]).decode()}

    def loaded(self, value: Any, *, is_object: bool) -> Any:
        """The value, or the JSON that it refers to."""
        if not is_object:
            return value
        parts = self._objects[value["$object"]["id"]]
        return exact_json.decode(b"".join(parts[number] for number in sorted(parts)))

    # --- Changes of a task ------------------------------------------------------------------------

    def update(self, task: StoredTask, request: Fields, headers: dict[str, str]) -> Fields:
        """Answer TASK.UPDATE: apply a worker's change to its task."""
        rows, state, is_object = (
            request.get("steps", []),
            request.get("state", "working"),
            OBJECT in headers,
        )
        if "pause" in request:
            raise Paused(
                "the task is paused: {reason}; expected {expected}, got {actual}".format_map(
                    request["pause"]
                )
            )
        if "result" in request:
            task.result = {
                "result": request["result"],
                "result_object": is_object,
                "result_files": FILES in headers,
            }
        elif "snapshot" in request:
            task.snapshot = {"snapshot": request["snapshot"], "snapshot_object": is_object}
        elif is_object:
            rows[-1]["object"] = True
        for row in rows:
            self.tasks.add_row(task, row)
        self.sent += [(self._written(item), _letter(item)) for item in request.get("sends", ())]
        if state in ENDED:
            self.tasks.end(task, state, request.get("reason", ""))
        elif state != "working":
            self._ask(task, state, request)
        elif "wait" in request:
            self.tasks.begin_wait(task, state, request["wait"])
        elif "event" in request:
            task.progress.append(request["event"])
        self._on_reached(task, *(row["name"] for row in rows if row["kind"] in _REACHED_KINDS))
        return {
            "state": task.state,
            "last_step": len(task.rows),
            "now_ms": self.tasks.now_ms,
            "journal": FORMAT,
        }

    def _written(self, item: Fields) -> str:
        """Return the recipient of an element of `sends`, as the function has written it."""
        return str(self.names.get(item["to"], item["to"]) or item["headers"].get(CAPABILITY, ""))

    def _on_reached(self, task: StoredTask, *names: object) -> None:
        if (
            task is self.root
            and self._script.cancel_at is not None
            and self._script.cancel_at in names
        ):
            self.is_canceled = True
            self.tasks.end(task, "canceled", "the test has canceled the task")

    def submit(self, task: StoredTask, request: Fields) -> Fields:
        """Answer TASK.SUBMIT: open a subtask as the script says, or find that of an earlier run."""
        [item], key = request["sends"], request["key"]
        written, letter = self._written(item), _letter(item)
        address = item["to"] or self.resolve(written)["mail_address"]
        is_duplicate = (address, key) in task.children
        if not is_duplicate:
            agent = self._script.subtask(written, decode_payload(*letter))
            if agent.value is NO_AGENT:
                return {
                    "error": error("NO_AGENT", reason="the script has none").text,
                    "code": "NO_AGENT",
                }
            delay_ms = agent.delay_ms + round(float(letter.headers.get("mq9-delay", 0)) * 1000)
            task.children[address, key] = self.tasks.open(address, agent.value, letter, delay_ms)
        child = task.children[address, key]
        names = (
            row["name"]
            for row in task.rows
            if row["kind"] == SUBTASK and key == f"{row['name']}.{row['ref']}"
        )
        self._on_reached(task, written, *names)
        return {
            "task": child.name,
            "node": child.name,
            "mail_address": address,
            "duplicate": is_duplicate,
        }

    def emit(self, task: StoredTask, request: Fields) -> Fields:
        """Answer TASK.EMIT: store the parts of live output that a reader of text gets."""
        task.withdraw_parts(request.get("first", 0))
        labels = request.get("labels") or [None] * len(request["parts"])
        for number, (part, label) in enumerate(
            zip(request["parts"], labels, strict=True), request["number"]
        ):
            # a simulation has the output that a reader of text gets
            if "type" not in (label or {}):
                task.parts[number] = part
        return {}

    # --- Questions --------------------------------------------------------------------------------

    def _ask(self, task: StoredTask, state: str, request: Fields) -> None:
        tasks, wait, rules = self.tasks, dict(request.get("wait", {})), request.get("ask", {})
        name, value = self._name_of_question(task), request.get("event")
        same = (
            each
            for each in self.questions
            if (each.task, each.name, each.value) == (task, name, value)
        )
        asked = next((each for each in same if not each.is_closed), None)
        if asked is None:
            self.questions.append(asked := Asked(task, name, value))
            self._on_reached(self.root, name, value)
            if task.has_ended:
                return
            given = self._script.answer(name, value)
            asked.due_ms, self._answers[asked] = tasks.now_ms + given.delay_ms, given.value
        tasks.begin_wait(task, state, wait)
        deadline_ms = tasks.now_ms + rules.get("timeout_ms", asked.due_ms)
        if task.wait is wait and asked.due_ms <= deadline_ms:
            tasks.call_at(
                asked.due_ms, lambda: self._answer(asked, rules), lambda: task.wait is wait
            )
        elif task.wait is wait:
            tasks.call_at(
                deadline_ms, lambda: self._on_deadline(asked, rules), lambda: task.wait is wait
            )

    def _name_of_question(self, task: StoredTask) -> str:
        """Return the name of the task's latest question, which only its snapshot contains."""
        snapshot = self.loaded(
            task.snapshot.get("snapshot"), is_object=task.snapshot.get("snapshot_object", False)
        )
        record = snapshot.get(RECORD, {}) if isinstance(snapshot, dict) else {}
        return str(record["marks"][-1].get("name", "")) if "marks" in record else ""

    def _answer(self, asked: Asked, rules: Fields) -> None:
        answer, record = self._answers[asked], {}
        if isinstance(answer, AnswerBy):
            check_approver(asked.value, answer, rules)
            record = {"user": answer.user, "on_behalf_of": answer.on_behalf_of}
            answer = answer.value
        letter = Letter(*encode_message(answer, self._answered_header(record)))
        check_answer(asked.value, decode_payload(*letter), rules)
        asked.answer, asked.is_closed = answer, True
        self.tasks.offer(asked.task, letter)

    def _answered_header(self, record: Fields) -> dict[str, str]:
        return {"mq9-answered": exact_json.encode_ascii({**record, "time_ms": self.tasks.now_ms})}

    def _on_deadline(self, asked: Asked, rules: Fields) -> None:
        asked.is_closed = True
        if "default" in rules:
            headers = {"mq9-default": "true", **self._answered_header({"default": True})}
            self.tasks.offer(asked.task, Letter(*encode_message(rules["default"], headers)))
        else:
            self.tasks.end(asked.task, "failed", "nobody has answered the question in time")

    # --- Reading: None means that the request can wait --------------------------------------------

    def get(self, task: StoredTask, request: Fields, *, may_wait: bool) -> Fields | None:
        """Answer TASK.GET, or return None if the request waits.

        The reply has `backlog`, so that a run that only waits ends at once.
        """
        if request.get("limit") != 0:
            raise ScriptError(
                "a simulation has no events of subtasks: use `result` or `stream`, or the fixture `mq9_server`"
            )
        if may_wait and not task.has_ended:
            return None
        times = {"created_ms": self.tasks.start_ms, "updated_ms": self.tasks.now_ms}
        status = {
            "state": task.state,
            "reason": task.reason,
            "generation": 0,
            "attempt": task.attempt,
            **times,
        }
        status["usage"] = task.usage
        if request.get("answers"):  # A worker asks this to learn whether approvers are enforced.
            status["answers"] = []
        return {**status, **task.result, **task.snapshot, "steps": len(task.rows), "backlog": True}

    def steps(self, task: StoredTask, request: Fields) -> Fields:
        """Answer TASK.STEPS with the rows of the task's journal."""
        return {
            "steps": task.rows[request.get("after", 0) :],
            "now_ms": self.tasks.now_ms,
            "journal": FORMAT,
        }

    def signals(self, task: StoredTask, request: Fields, *, may_wait: bool) -> Fields | None:
        """Answer TASK.SIGNALS, or return None if the request waits for a signal."""
        signals = task.signals[request.get("after", 0) :]
        if may_wait and not signals and not task.has_ended:
            return None
        return {"signals": signals, "next": len(task.signals), "now_ms": self.tasks.now_ms}

    def stream(self, task: StoredTask, request: Fields, *, may_wait: bool) -> Fields | None:
        """Answer TASK.STREAM, or return None if the request waits for output.

        A cursor has the count of restarts, and the number of a part.
        """
        restarts, after = map(int, request.get("after", "0.0").split("."))
        items: list[Fields] = []
        if restarts != task.restarts and after:
            items, after = [{"kind": "restart", "cursor": f"{task.restarts}.0"}], 0
        new = {number: part for number, part in task.parts.items() if number > after}
        items += [
            {"kind": "part", "value": part, "cursor": f"{task.restarts}.{number}"}
            for number, part in new.items()
        ]
        if may_wait and not items and not task.has_ended:
            return None
        return {
            "parts": items,
            "next": f"{task.restarts}.{max(new, default=after)}",
            "ended": task.has_ended,
        }


def _letter(item: Fields) -> Letter:
    """The message in an element of `sends`."""
    is_binary = item.get("encoding") == "base64"
    return Letter(
        base64.b64decode(item["payload"]) if is_binary else item["payload"].encode(),
        item["headers"],
    )
