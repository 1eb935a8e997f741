"""Editions: the one table of the rules that a program of an earlier release can switch off.

Releases 0.8 and 0.9 added rules that some correct programs notice. A process with MQ9_EDITION=0.8
skips the rules of 0.9, and one with 0.7 also those of 0.8. Without the variable, every release
behaves like 0.9. So this table never grows: new behavior that a correct program could notice must
be an option.

`make docs` copies the table to docs/reference/compatibility.md. Each client in sdk/ has a file like
this one, with the rules that apply to it.
"""

import os
from typing import Final, NamedTuple

from mq9.errors import error

VARIABLE: Final = "MQ9_EDITION"
EDITIONS: Final = ("0.7", "0.8", "0.9")  # The oldest one is the first.
DEFAULT: Final = "0.9"  # It never changes.


class Rule(NamedTuple):
    """A rule that earlier editions skip. Its texts are Markdown for the manual."""

    since: str  # The first edition that has the rule.
    process: str  # The process whose edition decides.
    default: str  # What happens with the rule.
    earlier: str  # What happens without it.
    risk: str  # What the rule prevents, and an earlier edition brings back.


def parse(text: str) -> str:
    """Return the edition that a text names, also as a release such as 0.8.0.

    An empty text names the default. Raises INVALID_REQUEST for an unknown edition.
    """
    edition = (text.strip() or DEFAULT).removesuffix(".0")
    if edition not in EDITIONS:
        raise error("INVALID_REQUEST", reason=f"{VARIABLE} must be 0.7, 0.8 or 0.9, not {text!r}")
    return edition


def current() -> str:
    """Return the edition in the environment. Raises INVALID_REQUEST if it is unknown."""
    return parse(os.environ.get(VARIABLE, ""))


def has(rule: Rule, edition: str = "") -> bool:
    """Whether a rule applies to this process. A broker passes the `edition` of its settings."""
    return EDITIONS.index(edition or current()) >= EDITIONS.index(rule.since)


def rules() -> dict[str, Rule]:
    """Return all rules by their names, in the order of this file."""
    return {name: value for name, value in globals().items() if isinstance(value, Rule)}


# --- Durable functions ----------------------------------------------------------------------------

NAMED_RETRIES: Final = Rule(
    since="0.9",
    process="worker",
    default="If a function catches the error of a step and completes another call, `RetryLater` "
    "repeats that step only if it [names the error](replay.md#which-errors-run-again).",
    earlier="With 0.8, a `RetryLater` that names no error repeats all failed steps. Release 0.7 "
    "did not do this.",
    risk="A step runs again although its fallback has succeeded, so an order can be paid twice.",
)
KEPT_AGENT_ERRORS: Final = Rule(
    since="0.9",
    process="Python or JavaScript worker",
    default="If a function catches the error of a framework's agent and completes a step, the "
    "agent runs again only if the attempt [fails for that error](replay.md#which-errors-run-again).",
    earlier="It runs again after any failed attempt, unless a backup agent has worked.",
    risk="The agent repeats what the step has done in its place.",
)
KEY_WAITS: Final = Rule(
    since="0.9",
    process="worker",
    default="After `on_abort`, a task that lacks the key of a recipient waits for a worker with it.",
    earlier="The function gets `NO_KEY`, and can catch it.",
    risk="An outdated agents file fails the task, and its compensation undoes paid work.",
)
READ_REFUSALS: Final = Rule(
    since="0.9",
    process="Python worker",
    default="An untyped no stays a true text if the function tests `not answer`, and then looks "
    'for a yes, as with `answer.startswith("y")`.',
    earlier="With 0.8, this no is false.",
    risk="A function that accepts a missing answer takes a no for one.",
)
STREAMED_FILES: Final = Rule(
    since="0.9",
    process="Python client",
    default="`File(path).open()` takes no snapshot of a pipe, or of a file above 256 MiB.",
    earlier="It reads each file into memory at once.",
    risk="A large file uses up the memory.",
)
FALSE_REFUSALS: Final = Rule(
    since="0.8",
    process="Python or JavaScript worker",
    default="If the use of an untyped answer is unknown, a no is a false subclass of `str` in "
    "Python, and pauses the task in JavaScript.",
    earlier="The function gets the plain text, also for `yaml.safe_dump` or `answer or default`.",
    risk="A helper that tests the answer takes a no for a yes.",
)

# --- Other programs, and servers ------------------------------------------------------------------

SAME_JOB: Final = Rule(
    since="0.9",
    process="broker",
    default="The routed work of a gone agent goes only to an equal agent or its "
    "[successor](../build/routing.md#when-an-agent-is-away). Otherwise its tasks wait, and new "
    "requests get `NO_AGENT`.",
    earlier="It goes to the best remaining agent, such as a renamed version or a generalist.",
    risk='An agent with another job gets the work: "Places orders" is asked to cancel one.',
)
SERVED_CARDS: Final = Rule(
    since="0.9",
    process="broker",
    default="An [imported card](registry.md#imported-cards) attracts routed work only once a "
    "worker reads its mailbox.",
    earlier="It attracts work from the start.",
    risk="Tasks wait for a worker that never comes.",
)
ASCII_HEADERS: Final = Rule(
    since="0.9",
    process="broker",
    default="NATS clients for .NET, and those that send no `lang`, get "
    "[encoded headers](../protocol/basics.md#header-encoding), "
    "and all stock clients get encoded header names.",
    earlier="They get UTF-8, except for the clients that can never read it.",
    risk="A client that expects ASCII loses characters or headers.",
)
CRITICAL_FIRST: Final = Rule(
    since="0.9",
    process="sending broker",
    default="Critical messages overtake the others on the link to a peer cluster.",
    earlier="All messages for one address keep their order.",
    risk="A critical message waits behind the backlog of a slow link.",
)
LONG_CLEANUP: Final = Rule(
    since="0.9",
    process="Python program",
    default="A program that leaves `async for` over `consume` after SIGTERM has "
    "[20 seconds](loops.md) to exit by itself. Docker kills it after 10.",
    earlier="The client interrupts it after 5 seconds.",
    risk="A longer `finally` is cut.",
)
OPERATOR_LOGIN: Final = Rule(
    since="0.9",
    process="command line",
    default="A command without credentials can use the "
    "[operator key](../run/access.md#the-operator-key) of a local broker.",
    earlier="It stays anonymous, so a script can test that access is refused.",
    risk="An operator without credentials cannot inspect private mailboxes.",
)
RESTORED_MEMBERS: Final = Rule(
    since="0.9",
    process="meta node",
    default="A restored meta node takes the [members of its backup]"
    "(backups.md#backups-of-a-cluster), and needs a majority of them.",
    earlier="It takes the members from its flags.",
    risk="Nodes with outdated flags form a second majority, or none.",
)
