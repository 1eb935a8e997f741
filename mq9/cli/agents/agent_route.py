"""`mq9 agent route`: dry runs of routing, for one request or for a file of labelled requests.

`show` prints the candidates for one request. `evaluate` routes each request of a file, and compares
the choice of the broker with the *labels*, which name the expected agents. A request without a
label expects a refusal.
"""

import sys
from collections import Counter, defaultdict
from difflib import get_close_matches
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from mq9.cli.common import exits, output
from mq9.cli.common.capability import RoutingOptions
from mq9.cli.common.command import Session
from mq9.cli.common.labelled_requests import LabelledRequest
from mq9.cli.common.pipeline import async_iterator, pipelined
from mq9.errors import Mq9Error, error
from mq9.protocol.routing import RoutingCandidate, Verdict

if TYPE_CHECKING:
    from mq9.client.client import Client

WINDOW: Final = 8  # dry runs at the same time; the broker embeds one after another
EXAMPLE_CHARS_MAX: Final = 100
# These labels expect a refusal, unless a candidate has such a name.
NOBODY: Final = frozenset(
    ("-", "none", "null", "n/a", "#n/a", "na", "nan", "no_agent", "no agent", "nobody")
)
# The title of each outcome of a decision.
_OUTCOMES: Final = {
    "right": "right agent",
    "equally_fit": "another, equally fit agent",
    "wrong": "wrong agent",
    "refused": "refused",
    "unfit_refused": "refused, as expected",
    "unfit_delivered": "delivered although no agent fits",
}


class Decision(NamedTuple):
    """What the broker would do with one request."""

    row: LabelledRequest
    agent: str | None  # None for a refusal
    candidates: tuple[RoutingCandidate, ...]

    @property
    def outcome(self) -> str:
        """The key of `_OUTCOMES` that compares the choice with the labels."""
        if not self.row.agents:
            return "unfit_refused" if self.agent is None else "unfit_delivered"
        if self.agent is None:
            return "refused"
        if self.agent in self.row.agents:
            return "right"
        is_equal = any(
            each.agent in self.row.agents and each.verdict == Verdict.EQUALLY_FIT
            for each in self.candidates
        )
        return "equally_fit" if is_equal else "wrong"

    @property
    def is_refused_while_offline(self) -> bool:
        """Whether the request was refused, and one of its candidates is offline."""
        has_offline = any(each.verdict == Verdict.OFFLINE for each in self.candidates)
        return self.agent is None and has_offline


async def show(session: Session, capability: str) -> None:
    """Print the choice and the candidates. Raises NO_AGENT, whose text names them."""
    async with session.client() as client:
        try:
            routing = await client.agent_route(capability)
        except Mq9Error as failure:
            if not (session.json and failure.code == "NO_AGENT"):
                raise
            output.json_line(
                {
                    "error": failure.text,
                    "code": failure.code,
                    "candidates": msgspec.to_builtins(failure.candidates),
                }
            )
            routing = None
    if routing is None:
        sys.exit(exits.NOT_FOUND)
    if session.json:
        output.json_line(msgspec.to_builtins(routing))
        return
    output.note(str(routing))
    rows = [
        (
            each.agent,
            f"{each.confidence:.2f}",
            each.verdict.replace("_", " "),
            "-" if each.backlog is None else each.backlog,
        )
        for each in routing.candidates
    ]
    output.table(("AGENT", "CONFIDENCE", "VERDICT", "BACKLOG"), rows)


async def evaluate(
    session: Session, rows: list[LabelledRequest], choice: RoutingOptions, min_accuracy: float
) -> None:
    """Print how many requests would go where they should, and the confusions."""
    decisions: list[Decision] = []
    async with session.client() as client:

        async def decide(row: LabelledRequest) -> None:
            decisions.append(await _decide(client, row, choice))
            bar.update(1)

        with output.progress("routing", len(rows)) as bar:
            await pipelined(async_iterator(rows), decide, WINDOW)
        decisions.sort(key=lambda each: each.row.line)
        report = _report(await _with_registered_names(client, decisions))
    if session.json:
        output.json_line(report)
    else:
        _print_report(report)
    if any(each.is_refused_while_offline for each in decisions):
        output.note(
            "some requests were refused because their agents are offline; add --wait-for-offline to count these agents"
        )
    if report["equally_fit"]:
        output.note(
            "equally fit agents share the work, so they count as right; if they must not, describe how they differ"
        )
    if report["accuracy"] < min_accuracy:
        output.note(f"the accuracy is below {min_accuracy:.1%}")
        sys.exit(exits.FAILED)


async def _decide(client: Client, row: LabelledRequest, choice: RoutingOptions) -> Decision:
    try:
        routing = await client.agent_route(choice.capability(row.request))
    except Mq9Error as failure:
        if failure.code != "NO_AGENT":
            output.note(f"the request in line {row.line} has failed")
            raise
        return Decision(row, None, failure.candidates)
    return Decision(row, routing.agent, routing.candidates)


async def _with_registered_names(client: Client, decisions: list[Decision]) -> list[Decision]:
    """Replace the expected labels with the names of registered agents.

    A label can be a mailbox, or differ in case. An unknown label is an error, because it would look
    like bad routing.
    """
    candidates = [candidate for each in decisions for candidate in each.candidates]
    names = {each.agent for each in candidates}
    agents_by_spelling: dict[str, set[str]] = defaultdict(set)
    for each in candidates:
        agents_by_spelling[each.agent.casefold()].add(each.agent)
        agents_by_spelling[each.mail_address.casefold()].add(each.agent)

    async def agents_of(label: str, line: int) -> set[str]:
        if label in names:
            return {label}
        spelling = label.casefold()
        if spelling in agents_by_spelling:
            return agents_by_spelling[spelling]
        if spelling in NOBODY:
            return set()
        if label.endswith("*"):
            with_prefix = {name for name in names if name.startswith(label[:-1])}
            if with_prefix:
                return with_prefix
        await _check_registered(client, label, line, names)
        names.add(label)
        return {label}

    result = []
    for decision in decisions:
        row = decision.row
        agents = {name for label in row.agents for name in await agents_of(label, row.line)}
        result.append(decision._replace(row=row._replace(agents=tuple(sorted(agents)))))
    return result


async def _check_registered(client: Client, label: str, line: int, known_names: set[str]) -> None:
    """Raise INVALID_REQUEST if no agent has the name `label`, and suggest a known name."""
    fields = {"name": label, "status": "any", "limit": 1}
    reply = await client.command("AGENT.DISCOVER", fields=fields)
    if reply["agents"]:
        return
    reason = f"line {line} expects the agent {label!r}, which is not registered"
    if similar := get_close_matches(label, known_names, n=1):
        reason += f"; did you mean {similar[0]!r}?"
    raise error("INVALID_REQUEST", reason=reason)


def _report(decisions: list[Decision]) -> dict[str, Any]:
    """Count the outcomes, and group the unexpected ones by the expected and the chosen agent."""
    counts = Counter(each.outcome for each in decisions)
    confused: dict[tuple[tuple[str, ...], str | None], list[str]] = defaultdict(list)
    for each in decisions:
        if each.outcome not in ("right", "unfit_refused"):
            confused[each.row.agents, each.agent].append(each.row.request)
    largest_first = sorted(confused.items(), key=lambda item: -len(item[1]))
    confusions = [
        {"expected": expected, "agent": agent, "count": len(requests), "requests": requests}
        for (expected, agent), requests in largest_first
    ]
    correct = counts["right"] + counts["equally_fit"] + counts["unfit_refused"]
    return {
        "requests": len(decisions),
        "accuracy": correct / len(decisions),
        **{outcome: counts[outcome] for outcome in _OUTCOMES},
        "confusions": confusions,
    }


def _print_report(report: dict[str, Any]) -> None:
    counts = {title: report[outcome] for outcome, title in _OUTCOMES.items()}
    output.fields(
        {"requests": report["requests"], "accuracy": f"{report['accuracy']:.1%}", **counts}
    )
    rows = [
        (
            ", ".join(each["expected"]) or "(no agent)",
            each["agent"] or "(refused)",
            each["count"],
            each["requests"][0][:EXAMPLE_CHARS_MAX],
        )
        for each in report["confusions"]
    ]
    if rows:
        output.line("")
        output.table(("EXPECTED", "CHOSEN", "REQUESTS", "EXAMPLE"), rows)
