"""`mq9 policy`: changes the lines of the content policy in the access document, and shows what they do with a file."""

from __future__ import annotations

import re
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import click

from mq9.access.lines import read_line
from mq9.cli import exits, output
from mq9.cli.access import NO_PEERS, Lines, change_document, read_lines, read_names
from mq9.cli.command import Session, command
from mq9.cli.parameters import Verbs, argument, option
from mq9.errors import error
from mq9.text_files import lines_of, read_text

if TYPE_CHECKING:
    from mq9.policy.checks import Check, Finding

app = Verbs(help="Manage and test the content policy and the rules for signed cards.")

_FROM = re.compile(r"\sfrom ?=")
_QUOTES = "Write it in single quotes. Otherwise the shell changes `*` and `>`."


def _policy_lines(lines: Lines) -> Lines:
    return [
        line.strip()
        for line in lines
        if read_line(line).kind in ("check", "pattern", "trust", "require")
    ]


def _subject(line: str) -> list[str]:
    """What a line of the policy is about: its first two words and, because a signer can have several, its keys. Else empty."""
    words = _FROM.split(read_line(line).text)[0].split() if _policy_lines([line]) else []
    return words if words[:1] == ["trust"] else words[:2]


def _new_lines(arguments: tuple[str, ...]) -> Lines:
    """The lines in the arguments of `add`, which are several lines, or the words of one."""
    are_whole_lines = all(" " in each for each in arguments)
    texts = arguments if are_whole_lines else (" ".join(arguments),)
    given = [each.strip() for text in texts for each in lines_of(text) if read_line(each).kind]
    added = [each for one in given for each in _with_keys(one)]
    are_complete = all(len(read_line(each).words) >= 2 for each in added)
    if not (added and are_complete and _policy_lines(added) == added):
        raise click.UsageError(
            f"a line begins with check or pattern, or with trust or require, for example 'check orders.> card=reject'. {_QUOTES}"
        )
    return added


def _with_keys(line: str) -> Lines:
    """If a `trust` line names a file, one line for each public key in it: brokers cannot read the file."""
    words = line.split()
    if (
        words[:1] != ["trust"]
        or len(words) < 3
        or words[2].startswith("{")
        or not Path(words[2][:255]).is_file()
    ):
        return [line]
    from mq9.cli.signing import sources_in_file  # noqa: PLC0415  # its libraries take long to import

    return [
        " ".join((*words[:2], source, *words[3:])) for source in sources_in_file(Path(words[2]))
    ]


@command(app, "add")
async def add(
    session: Session,
    line: Annotated[
        tuple[str, ...],
        argument(
            "check WHERE KIND=ACTION ..., pattern NAME EXPRESSION, trust SIGNER KEYS, or require NAMES signed, in quotes."
        ),
    ],
) -> None:
    """Add one or more lines. Each replaces the line with the same address, or the pattern with the same name."""
    added = _new_lines(line)
    replaced: Lines = []

    def edit(lines: Lines) -> Lines:
        replaced[:] = [
            each for each in lines if each not in added and _subject(each) in map(_subject, added)
        ]
        for new in added:
            position = next(
                (number for number, each in enumerate(lines) if _subject(each) == _subject(new)),
                len(lines),
            )
            lines = [*lines[:position], new, *lines[position + 1 :]]
        return lines

    await change_document(session, edit)
    output.result({"added": added, "replaced": replaced}, None, as_json=session.json)
    for each in replaced:
        output.note(f"replaced: {each}")
    for each in added:
        if each.startswith("check") and len(read_line(each).words) == 2:
            output.note(f"This line has no kind, so messages to {each.split()[1]} are not checked.")


@command(app, "remove")
async def remove(
    session: Session,
    line: Annotated[
        tuple[str, ...],
        argument(
            "check WHERE, pattern NAME, trust SIGNER [KEYS], or require NAMES, in single quotes."
        ),
    ],
) -> None:
    """Remove a line."""
    subjects = [_subject(each) for each in _with_keys(" ".join(line))]

    def is_named(line: str) -> bool:
        return any(
            len(subject) >= 2 and _subject(line)[: len(subject)] == subject for subject in subjects
        )

    def edit(lines: Lines) -> Lines:
        kept = [each for each in lines if not is_named(each)]
        if kept == lines:
            raise error(
                "INVALID_REQUEST",
                reason=f"there is no such line; `mq9 policy list` shows all. {_QUOTES}",
            )
        return kept

    await change_document(session, edit)
    output.result({"removed": "\n".join(map(" ".join, subjects))}, None, as_json=session.json)


@command(app, "list")
async def list_lines(session: Session) -> None:
    """List the lines of the content policy, and those about signed cards."""
    lines = _policy_lines(await read_lines(session))
    output.result({"lines": lines}, "\n".join(lines) or None, as_json=session.json)


@command(app, "test")
async def show_findings(
    session: Session,
    file: Annotated[str, argument("File with the payload; - is standard input.")],
    to: Annotated[str, option(metavar="ADDRESS", required=True, help="Mailbox address.")],
    sender: Annotated[
        str, option(metavar="USER", help="The sending user, for lines with unless=.")
    ] = "",
    access_file: Annotated[
        str, option(metavar="FILE", help="Use this file's lines instead of the broker's.")
    ] = "",
) -> None:
    """Test a message against the policy. The file stays on this machine. The exit code is 1 if it would not arrive."""
    from mq9.access.policy import Policy  # noqa: PLC0415  # --help needs none of these
    from mq9.policy.checks import Action, describe, summary  # noqa: PLC0415
    from mq9.protocol.address import public_address  # noqa: PLC0415

    payload = _read(file)
    policy = Policy(read_text(access_file) if access_file else "\n".join(await read_lines(session)))
    address = public_address(to).encode()
    if access_file and "@" in to:
        output.note(NO_PEERS)
    elif names := await read_names(session, address):
        policy.checks.names, address = names, address.removesuffix(b"@" + names.own)
    check = policy.checks.line_for(address)
    grantees = next(
        (user.grantees for user in policy.identities.users() if user.name == sender), {sender}
    )
    findings = (
        _findings(check, payload) if check is not None and check.unless.isdisjoint(grantees) else []
    )
    action = max((each.action for each in findings), default=None)
    result = {
        "action": str(action or "accept"),
        "findings": summary(findings),
        "line": check and check.text,
    }
    rows = [
        f"{action}: {describe(findings)}" if action else "accept",
        f"line: {check or 'none applies to this address'}",
    ]
    output.result(result, "\n".join(rows), as_json=session.json)
    if action not in (None, Action.TAG):
        sys.exit(exits.FAILED)


def _read(file: str) -> bytes:
    try:
        return sys.stdin.buffer.read() if file == "-" else Path(file).read_bytes()
    except OSError as failure:
        raise error("INVALID_REQUEST", reason=f"cannot read {file}: {failure.strerror}") from None


def _findings(check: Check, payload: bytes) -> list[Finding]:
    from mq9.policy.checks import INJECTION, UNCHECKED  # noqa: PLC0415  # --help needs none of these
    from mq9.policy.texts import prose  # noqa: PLC0415

    findings = check.find(b"", payload)
    if INJECTION not in check.actions or not (text := prose(payload)):
        return findings
    from broker_node.access.injection import THRESHOLD, InjectionModel  # noqa: PLC0415  # only this kind needs the model
    from broker_node.registry.embedding import EmbeddingFailed  # noqa: PLC0415

    try:
        score = InjectionModel().score(text)
    except EmbeddingFailed as failure:
        output.note(f"no score for prompt injection: {failure}")
        return findings + check.found(UNCHECKED)
    output.note(
        f"score for prompt injection: {score:.2f}; from {THRESHOLD:.2f} on, it is a finding"
    )
    return findings + check.found(INJECTION) if score >= THRESHOLD else findings
