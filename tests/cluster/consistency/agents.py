"""Workloads for the registry."""

from typing import Final

from tests.cluster.consistency.history import ALWAYS, Claim, was, was_not
from tests.cluster.consistency.mailboxes import joined
from tests.cluster.consistency.recorder import Call, Recorder, Reply, Script


async def card(_: Recorder, name: str) -> Script:
    def shown(reply: Reply) -> Claim:
        return was(card=joined(reply["agents"], "description"))

    return lambda n: [
        Call("AGENT.REGISTER", {"name": name, "description": str(n)}, ALWAYS.sets(card=n)),
        Call(
            "AGENT.UNREGISTER",
            {"name": name},
            was_not(card="").sets(card=""),
            refusals={"AGENT_NOT_FOUND": was(card="")},
        ),
        Call("AGENT.DISCOVER", {"name": name, "status": "any"}, shows=shown),
        Call("AGENT.DISCOVER", {"prefix": name, "status": "any"}, shows=shown),
    ]


async def exclusion(recorder: Recorder, name: str) -> Script:
    await recorder.prepare("AGENT.REGISTER", {"name": name})

    def shown(reply: Reply) -> Claim:
        return was(lost=not reply["agents"], exclusion=joined(reply["agents"], "exclusion"))

    return lambda _: [
        Call(
            "AGENT.EXCLUDE",
            {"name": name, "exclusion": "excluded"},
            ALWAYS.sets(exclusion="excluded"),
        ),
        Call("AGENT.EXCLUDE", {"name": name, "exclusion": "none"}, ALWAYS.sets(exclusion="")),
        Call("AGENT.REGISTER", {"name": name}, ALWAYS),
        Call("AGENT.DISCOVER", {"name": name, "status": "any"}, shows=shown),
    ]


async def report(recorder: Recorder, name: str) -> Script:
    await recorder.prepare("AGENT.REGISTER", {"name": name})
    await recorder.prepare("AGENT.REPORT", {"name": name, "status": "s"})

    def shown(reply: Reply) -> Claim:
        # The agent's own `status` becomes "unknown" with time, but its last report stays.
        reports = [agent["report"] for agent in reply["agents"]]
        status = joined(reports, "status").removeprefix("s")
        return was(lost=not reply["agents"], status=status)

    return lambda n: [
        Call("AGENT.REPORT", {"name": name, "status": f"s{n}"}, ALWAYS.sets(status=n)),
        Call("AGENT.DISCOVER", {"name": name, "status": "any"}, shows=shown),
    ]


WORKLOADS: Final = (card, exclusion, report)
