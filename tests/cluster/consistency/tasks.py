"""Workloads for tasks. The field `state` is empty until a race changes the prepared state."""

from dataclasses import replace
from typing import Final

from tests.cluster.consistency.history import ALWAYS, Claim, was, was_not
from tests.cluster.consistency.mailboxes import DAY_S, create, joined, lease, sometimes_id
from tests.cluster.consistency.recorder import Call, Recorder, Reply, Script

_ENDED: Final = ("completed", "canceled")
_ASKS: Final = "input-required"
_REFUSALS: Final = {
    "TASK_ENDED": was(state=_ENDED),
    "TASK_NOT_FOUND": was(state="deleted"),
    "DELIVERY_LOST": was_not(state=""),
}


class Task:
    """Builds the calls for one task."""

    def __init__(self, box: str, message: Reply) -> None:
        self.box = box
        self.path = f"{box}.{message['task']}"
        self.fence = {"fence": message.get("fence")}
        self._prepared = "working" if "fence" in message else "submitted"

    def change(
        self, verb: str, n: int, body: Reply, effect: Claim, **refusals: Claim | None
    ) -> Call:
        subject = f"TASK.{verb}.{self.path}"
        return Call(subject, body, effect, refusals=_REFUSALS | refusals, headers=sometimes_id(n))

    def update(self, n: int, state: str) -> Call:
        body = self.fence | {"state": state, "event": "x"}
        return self.change("UPDATE", n, body, was(state="").sets(state=state))

    def cancel(self, n: int) -> Call:
        effect = was_not(state=("completed", "deleted")).sets(state="canceled")
        return self.change("CANCEL", n, {}, effect)

    def _shown(self, state: str) -> Claim:
        if state == self._prepared:
            return was(state=("", state))
        return was(state=state or "deleted")

    def reads(self) -> list[Call]:
        """Return each way to read the state."""
        return [
            Call(
                f"TASK.GET.{self.path}",
                shows=lambda reply: self._shown(reply["state"]),
                refusals=_REFUSALS,
            ),
            Call(
                f"TASK.LIST.{self.box}",
                shows=lambda reply: self._shown(joined(reply["tasks"], "state")),
            ),
            Call(
                f"TASK.COUNT.{self.box}", shows=lambda reply: self._shown("+".join(reply["states"]))
            ),
        ]


async def _working(recorder: Recorder, box: str) -> Task:
    return Task(box, await lease(recorder, box, task="new"))


async def _submitted(recorder: Recorder, box: str, **options: object) -> Task:
    await create(recorder, box)
    return Task(box, await recorder.prepare(f"MSG.SEND.{box}", b"job", task="new", **options))


async def question(recorder: Recorder, box: str) -> Script:
    task = await _working(recorder, box)
    answer, no_question = was(state=_ASKS).sets(state="submitted"), was_not(state=_ASKS)
    delete = was(state=_ENDED).sets(state="deleted")
    return lambda n: [
        task.update(n, _ASKS),
        task.change(
            "ANSWER",
            n,
            {"answer": 1},
            answer,
            TASK_CHANGED=no_question,
            INVALID_REQUEST=no_question,
            TASK_NOT_FOUND=None,  # The manual names this exception for a deleted task.
        ),
        task.cancel(n),
        task.change("DELETE", n, {}, delete, INVALID_REQUEST=was_not(state=_ENDED)),
        *task.reads(),
    ]


async def retry(recorder: Recorder, box: str) -> Script:
    task = await _submitted(recorder, box)
    reset, is_open = was(state="canceled").sets(state="submitted"), was_not(state=_ENDED)
    return lambda n: [
        task.cancel(n),
        task.change("RETRY", n, {}, reset, TASK_CHANGED=is_open),
        task.cancel(n),
        task.change("CORRECT", n, {"input": n}, reset, TASK_CHANGED=is_open),
        *task.reads(),
    ]


async def journal(recorder: Recorder, box: str) -> Script:
    """Each step and each signal is stored once, and none after the end."""
    task, works = await _working(recorder, box), was(state="")

    def numbered(reply: Reply) -> Claim:
        return was(state="", signals=reply["number"] - 1).increments("signals")

    return lambda n: [
        task.change(
            "UPDATE",
            n,
            task.fence | {"steps": [{"kind": "step", "name": f"s{n}", "value": n}]},
            works.increments("steps"),
        ),
        replace(
            task.change("SIGNAL", n, {"name": "s"}, works.increments("signals")), shows=numbered
        ),
        task.update(n, "completed"),
        Call(f"TASK.STEPS.{task.path}", shows=lambda reply: was(steps=len(reply["steps"]))),
        Call(
            f"TASK.SIGNALS.{task.path}",
            {"after": 0},
            shows=lambda reply: was(signals=len(reply["signals"])),
            refusals=_REFUSALS,
        ),
        *task.reads(),
    ]


async def subtask(recorder: Recorder, box: str) -> Script:
    await create(recorder, f"{box}.out")
    task = await _working(recorder, box)
    body = task.fence | {"sends": [{"to": f"{box}.out", "payload": "x"}]}
    return lambda n: [
        task.change("SUBMIT", n, body | {"key": f"k{n}"}, ALWAYS.increments("children")),
        Call(f"TASK.TREE.{task.path}", shows=lambda reply: was(children=len(reply["tasks"]) - 1)),
        Call(
            f"TASK.COUNT.{box}.out",
            shows=lambda reply: was(children=reply["total"]),
            kind="effects on other mailboxes",
        ),
    ]


async def conversation(recorder: Recorder, box: str) -> Script:
    await create(recorder, f"{box}.chat")
    task = Task(box, await lease(recorder, box, task="new", session=f"{box}.chat", context=1024))
    subject = f"TASK.HISTORY.{task.path}"
    return lambda n: [
        Call(
            subject,
            task.fence | {"append": {"items": [n]}},
            ALWAYS.increments("entries"),
            headers={"mq9-msg-id": str(n)},
        ),
        Call(subject, task.fence, shows=lambda reply: was(entries=len(reply["entries"]))),
    ]


async def _paused(recorder: Recorder, box: str) -> tuple[Task, int]:
    task = await _working(recorder, box)
    pause = {"reason": "the calls differ", "expected": "a", "actual": "b", "call": "c"}
    reply = await recorder.prepare(f"TASK.UPDATE.{task.path}", task.fence | {"pause": pause})
    return task, reply["generation"]


async def resumption(recorder: Recorder, box: str) -> Script:
    task, _ = await _paused(recorder, box)
    resume = was(state="").sets(state="submitted")

    def resumed(reply: Reply) -> Claim:
        return resume if reply["resumed"] else was_not(state="")

    return lambda n: [
        replace(task.change("RESUME", n, {}, resume), shows=resumed),
        task.cancel(n),
        *task.reads(),
    ]


async def decision(recorder: Recorder, box: str) -> Script:
    task, generation = await _paused(recorder, box)
    body = {"decision": "run", "if_generation": generation}
    decide = was(state="").sets(state="submitted")
    return lambda n: [
        task.change("DECIDE", n, body, decide, TASK_CHANGED=was_not(state="")),
        task.cancel(n),
        *task.reads(),
    ]


async def postponement(recorder: Recorder, box: str) -> Script:
    task = await _submitted(recorder, box, delay=DAY_S)
    due_s = (await recorder.prepare(f"TASK.GET.{task.path}"))["due_ms"] // 1000
    bulk = {"action": "cancel", "filter": {"state": "submitted"}}
    bulk["after"] = (await recorder.prepare(f"TASK.BULK.{box}", bulk))["next"]

    def shown(reply: Reply) -> Claim:
        if reply["state"] == "canceled":
            return was(state="canceled")
        return was(state="", later_s=reply["due_ms"] // 1000 - due_s)

    return lambda n: [
        task.change("MOVE", n, {"at": due_s + n}, was(state="").sets(later_s=n)),
        Call(f"TASK.BULK.{box}", bulk, ALWAYS.sets(state="canceled")),
        Call(f"TASK.GET.{task.path}", shows=shown),
    ]


async def taskgroup(recorder: Recorder, box: str) -> Script:
    """A repeated CREATE names the first group, and does not undo its cancellation."""
    await create(recorder, box)
    subject, body = f"TASKGROUP.CREATE.{box}", {"count": 2}
    group = (await recorder.prepare(subject, body, msg_id="same"))["group"]
    return lambda _: [
        Call(
            subject,
            body,
            ALWAYS,
            lambda reply: was(has_twin=reply["group"] != group),
            headers={"mq9-msg-id": "same"},
        ),
        Call(f"TASKGROUP.CANCEL.{box}.{group}", {}, ALWAYS.sets(canceled=True)),
        Call(f"TASKGROUP.GET.{box}.{group}", shows=lambda reply: was(canceled=reply["canceled"])),
    ]


WORKLOADS: Final = (
    question,
    retry,
    journal,
    subtask,
    conversation,
    resumption,
    decision,
    postponement,
    taskgroup,
)
