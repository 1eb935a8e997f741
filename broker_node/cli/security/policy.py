"""`mq9 policy`: changes the lines of the content policy, and tries them on files and mailboxes.

The lines are a part of the access document (`access.py`). A new line replaces the line with the
same *identity*, such as `check orders.>`. `test` and `try` apply a `check` line on this machine
(`policy_trial.py`), so they send no payload to the broker.
"""

import re
import sys
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import click

from broker_node.cli.security.access import NO_PEERS, Lines, change_document, read_lines, read_names
from mq9.access.lines import read_line
from mq9.cli.common import exits, output
from mq9.cli.common.command import Session, command
from mq9.cli.common.parameters import Verbs, argument, option
from mq9.common.config.limits import PAYLOAD_BYTES_HARD_MAX
from mq9.common.files.text_files import STDIN, lines_of, read_beginning, read_text, reading
from mq9.errors import Mq9Error, error

if TYPE_CHECKING:
    from broker_node.access.rules.policy import Policy
    from broker_node.cli.security.policy_trial import Item
    from broker_node.policy.checks import Check

app = Verbs(help="Manage and test the content policy and the rules for signed cards.")

_KINDS = ("check", "pattern", "example", "trust", "require")
_FROM = re.compile(r"\sfrom ?=")  # The identity of a line ends before its `from=`.
_NAME_OF_VALUE = re.compile(r"\s([a-z][a-z0-9-]*)\s*=")
_NO_RULES = ("into", "unless", "guard-down", "guard-user", "partial", "unchecked")
_FILE_NAME_CHARS_MAX = 255  # `Path.is_file` can raise an error for a longer name.
_QUOTES = "Write it in single quotes. Otherwise the shell changes `*` and `>`."


def _policy_lines(lines: Lines) -> Lines:
    return [line.strip() for line in lines if read_line(line).kind in _KINDS]


def _identity(line: str) -> tuple[str, ...]:
    """Return the words that identify a policy line, or no words for any other line.

    These are its first two words, but all words for an example or a key: there can be several.
    """
    read = read_line(line)
    if read.kind not in _KINDS:
        return ()
    if read.kind == "example":
        return tuple(read.words)
    words = tuple(_FROM.split(read.text)[0].split())
    return words if read.kind == "trust" else words[:2]


def _new_lines(arguments: tuple[str, ...]) -> Lines:
    """Return the lines in the arguments of `add`, which are several lines, or the words of one."""
    are_whole_lines = all(" " in each for each in arguments)
    texts = arguments if are_whole_lines else (" ".join(arguments),)
    given = [each.strip() for text in texts for each in lines_of(text) if read_line(each).kind]
    added = [each for line in given for each in _expand_key_file(line)]
    are_complete = all(len(read_line(each).words) >= 2 for each in added)
    are_policy_lines = _policy_lines(added) == added
    if not (added and are_complete and are_policy_lines):
        raise click.UsageError(
            "a line begins with check or pattern, or with example, trust or require, "
            f"for example 'check orders.> card=reject'. {_QUOTES}"
        )
    return added


def _expand_key_file(line: str) -> Lines:
    """Turn a `trust` line that names a file into one line for each public key in this file.

    Brokers cannot read the file. Any other line stays as it is.
    """
    words = line.split()
    if len(words) < 3 or words[0] != "trust":
        return [line]
    kind, signer, keys, *rest = words
    is_file = not keys.startswith("{") and Path(keys[:_FILE_NAME_CHARS_MAX]).is_file()
    if not is_file:
        return [line]
    from mq9.cli.common.signing import sources_in_file  # noqa: PLC0415  # slow to import

    return [" ".join((kind, signer, source, *rest)) for source in sources_in_file(Path(keys))]


def _kinds_in(line: str) -> list[str]:
    """Return the kinds that a `check` line names, with `guard`."""
    read = read_line(line)
    names = _NAME_OF_VALUE.findall(read.text.lower()) if read.kind == "check" else []
    return [name for name in names if name not in _NO_RULES]


def _check_replacement(old: str, new: str) -> None:
    """Refuse a line that would turn off kinds of the line that it replaces without naming them."""
    kinds = _kinds_in(new)
    dropped = [kind for kind in _kinds_in(old) if kind not in kinds]
    is_exemption = len(read_line(new).words) == 2
    if dropped and not is_exemption:
        raise error(
            "INVALID_REQUEST",
            reason=f"an address has one line, and the new one lacks {', '.join(dropped)} of "
            f"{old.strip()!r}: name each kind again, or remove that line first",
        )


@command(app, "add")
async def add(
    session: Session,
    line: Annotated[
        tuple[str, ...],
        argument(
            "check WHERE KIND=ACTION ..., pattern NAME EXPRESSION, example TOPIC TEXT, "
            "trust SIGNER KEYS, or require NAMES signed, in quotes."
        ),
    ],
) -> None:
    """Add one or more lines.
    Each replaces the pattern with the same name, or the line with the same address, whose kinds
    it must name again.
    """
    added = _new_lines(line)
    replaced: Lines = []

    def edit(lines: Lines) -> Lines:
        new_lines = {_identity(each): each for each in added}
        replaced[:] = [each for each in lines if each not in added and _identity(each) in new_lines]
        for old in replaced:
            _check_replacement(old, new_lines[_identity(old)])
        # A new line takes the place of the one that it replaces. The others go to the end.
        updated = [new_lines.pop(_identity(each), each) for each in lines]
        return [*updated, *new_lines.values()]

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
            "check WHERE, pattern NAME, example TOPIC [TEXT], "
            "trust SIGNER [KEYS], or require NAMES, in single quotes."
        ),
    ],
) -> None:
    """Remove a line."""
    prefixes = [_identity(each) for each in _expand_key_file(" ".join(line))]

    def is_named(line: str) -> bool:
        """`example TOPIC` names all examples of the topic. A single word names no line."""
        identity = _identity(line)
        return any(len(prefix) >= 2 and identity[: len(prefix)] == prefix for prefix in prefixes)

    def edit(lines: Lines) -> Lines:
        kept = [each for each in lines if not is_named(each)]
        if kept == lines:
            raise error(
                "INVALID_REQUEST",
                reason=f"there is no such line; `mq9 policy list` shows all. {_QUOTES}",
            )
        return kept

    await change_document(session, edit)
    output.result({"removed": "\n".join(map(" ".join, prefixes))}, None, as_json=session.json)


@command(app, "examples")
async def set_examples(
    session: Session,
    file: Annotated[
        tuple[str, ...],
        argument(
            "CSV or JSON Lines with the columns text and topic; "
            "or TOPIC=FILE for one example in each line."
        ),
    ],
) -> None:
    """Define topics by examples. They replace the earlier examples of the same topics."""
    from broker_node.cli.security.policy_examples import read_examples, topic_of, with_examples  # noqa: PLC0415

    examples = read_examples(file)
    lines = await change_document(session, lambda lines: with_examples(lines, examples))
    counts = Counter(filter(None, map(topic_of, lines)))
    rows = [f"{topic}: {count}" for topic, count in counts.items()]
    output.result({"examples": dict(counts)}, "\n".join(rows), as_json=session.json)
    if len(counts) == 1:
        output.note("Add harmless texts as other=FILE, or the rule will match many of them.")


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
    """Test a message against the policy.
    The file stays on this machine. The exit code is 1 if it would not arrive.
    """
    from broker_node.cli.security.policy_trial import Item, Result, Trial  # noqa: PLC0415  # not for --help
    from broker_node.policy.checks import Action, describe, summary  # noqa: PLC0415

    item = Item(file, "message", _read_payload(file))
    policy = await _policy(session, access_file)
    check = await _line_for(session, policy, to, access_file)
    grantees = next(
        (user.grantees for user in policy.identities.users() if user.name == sender), {sender}
    )
    if check is not None and (applied := check.for_user(grantees)) is not None:
        result = Trial(applied).apply(item)
        _note_guard(applied)
    else:
        result = Result(item, findings=[], locations=[])
    if result.injection_score is not None:
        from broker_node.access.injection import THRESHOLD  # noqa: PLC0415  # it is loaded now

        score = f"score for prompt injection: {result.injection_score:.2f}"
        output.note(f"{score}; from {THRESHOLD:.2f} on, it is a finding")

    action = result.action
    lines = [line.text for line in check.lines] if check is not None else []
    deciding = [each.line.text for each in result.findings if each.action is action]
    fields = {
        "action": str(action or "accept"),
        "findings": summary(result.findings),
        "line": next(iter(deciding or lines), None),
        "matches": result.matches(with_text=False),
    }
    rows = [
        f"{action}: {describe(result.findings)}" if action else "accept",
        *(f"line: {line}" for line in lines or ["none applies to this address"]),
    ]
    output.result(fields, "\n".join(rows), as_json=session.json)
    if not session.json:
        for row in result.rows(with_text=False):
            output.note(row)
    if action not in (None, Action.TAG):
        sys.exit(exits.FAILED)


@command(app, "try")
async def try_rule(
    session: Session,
    file: Annotated[
        tuple[str, ...], argument("Files or folders with payloads; - is standard input.")
    ] = (),
    *,
    mailbox: Annotated[
        str, option(metavar="ADDRESS", help="Read this mailbox's stored messages and tasks.")
    ] = "",
    rule: Annotated[
        tuple[str, ...],
        option(help="KIND=ACTION ..., or a check, pattern or example line; can be repeated."),
    ] = (),
    examples: Annotated[
        tuple[str, ...],
        option(metavar="FILE", help="As for `mq9 policy examples`; can be repeated."),
    ] = (),
    to: Annotated[
        str, option(metavar="ADDRESS", help="Try the line for this address; default: --mailbox.")
    ] = "",
    access_file: Annotated[
        str, option(metavar="FILE", help="Use this file's lines instead of the broker's.")
    ] = "",
    show: Annotated[bool, option(help="Print the text around each match.")] = False,
) -> None:
    """Show where a rule matches. The exit code is 1 if it would refuse something."""
    from broker_node.cli.security.policy_trial import Trial  # noqa: PLC0415  # --help needs none of these
    from broker_node.policy.checks import Action, summary  # noqa: PLC0415

    if not (file or mailbox):
        raise click.UsageError("name files, or a mailbox with --mailbox")
    check = await _line_to_try(session, rule, examples, to or mailbox, access_file)
    _note_guard(check)
    trial = Trial(check)
    actions: Counter[str] = Counter()
    async for item in _items(session, file, mailbox):
        result = trial.apply(item)
        action = str(result.action or "accept")
        actions[action] += 1
        if result.findings:
            fields = {"source": item.source, "action": action, "findings": summary(result.findings)}
            output.result(
                fields | {"matches": result.matches(with_text=show)},
                "\n".join(result.rows(with_text=show)),
                as_json=session.json,
            )
    counts = "".join(f", {action}: {count}" for action, count in sorted(actions.items()))
    output.note(f"line: {check}\nread: {actions.total()}{counts}")
    if actions[str(Action.REJECT)] or actions[str(Action.QUARANTINE)]:
        sys.exit(exits.FAILED)


def _note_guard(check: Check) -> None:
    if check.guard is not None:
        output.note(f"The result lacks the verdict of the guard {check.guard.name!r}.")


async def _line_to_try(
    session: Session, rules: tuple[str, ...], files: tuple[str, ...], to: str, access_file: str
) -> Check:
    """Return the `check` line among the rules, or else that of the document for the address."""
    from broker_node.access.rules.policy import Policy  # noqa: PLC0415  # --help needs none of these
    from broker_node.cli.security.policy_examples import read_examples, with_examples  # noqa: PLC0415

    given = _rule_lines(rules)
    examples = read_examples(files)
    has_check = any(read_line(line).kind == "check" for line in given)
    if not (has_check or to):
        raise click.UsageError("name a rule such as --rule card=reject, or an address with --to")

    def policy_with(document: Lines) -> Policy:
        """Combine the given lines with those of the document that they do not replace."""
        identities = set(map(_identity, given))
        kinds = ("pattern", "example") if has_check else ("pattern", "example", "check")
        relevant = [each for each in document if read_line(each).kind in kinds]
        kept = [each for each in relevant if _identity(each) not in identities]
        return Policy("\n".join([*given, *with_examples(kept, examples)]))

    if has_check and not access_file:
        policy = await _build_offline_first(session, policy_with)
    else:
        policy = policy_with(await _document(session, access_file))

    check = await _line_for(session, policy, to, access_file) if to else policy.checks.only_line
    if check is None:
        problem = f"no line applies to {to}" if to else "there are several check lines"
        raise error("INVALID_REQUEST", reason=f"{problem}; use --rule or --to")
    return check


async def _build_offline_first(session: Session, build: Callable[[Lines], Policy]) -> Policy:
    """Build a policy without the broker's document, unless it lacks a pattern or a topic.

    So a complete rule needs no broker, and no grant to read the ACL.
    """
    try:
        return build([])
    except Mq9Error as failure:
        if "unknown kind" not in failure.text:
            raise
        try:
            document = await read_lines(session)
        except Mq9Error as unreadable:
            failure.add_note(f"The broker's patterns and topics are not available: {unreadable}")
            raise failure from None
    return build(document)


def _rule_lines(rules: tuple[str, ...]) -> Lines:
    """Return the policy lines for these rules.

    Words such as `card=reject` become one line for all addresses.
    """
    lines = [line.strip() for rule in rules for line in lines_of(rule) if read_line(line).kind]
    actions = [line for line in lines if read_line(line).kind not in _KINDS]
    if not actions:
        return _policy_lines(lines)
    return [" ".join(["check >", *actions]), *_policy_lines(lines)]


async def _document(session: Session, access_file: str) -> Lines:
    return list(lines_of(read_text(access_file))) if access_file else await read_lines(session)


async def _policy(session: Session, access_file: str) -> Policy:
    from broker_node.access.rules.policy import Policy  # noqa: PLC0415  # --help does not need it

    return Policy("\n".join(await _document(session, access_file)))


async def _line_for(session: Session, policy: Policy, to: str, access_file: str) -> Check | None:
    """Return the `check` line that applies to the address `to`, if any."""
    from mq9.protocol.address import public_address  # noqa: PLC0415  # --help does not need it

    address = public_address(to).encode()
    if access_file and "@" in to:
        output.note(NO_PEERS)
    elif names := await read_names(session, address):
        policy.checks.names = names
        address = address.removesuffix(b"@" + names.own)
    # The lines of the document have the full addresses of a tenant.
    prefix = f"{session.tenant}.".encode() if session.tenant else b""
    return policy.checks.line_for(address if address.startswith(prefix) else prefix + address)


async def _items(session: Session, files: tuple[str, ...], mailbox: str) -> AsyncIterator[Item]:
    from broker_node.cli.security.policy_traffic import stored_items  # noqa: PLC0415  # --help needs none of these
    from broker_node.cli.security.policy_trial import Item  # noqa: PLC0415

    for path in _paths(files):
        yield Item(path, "message", _read_payload(path))
    if mailbox:
        async with session.client() as client:
            async for item in stored_items(client, mailbox):
                yield item


def _paths(names: tuple[str, ...]) -> Iterator[str]:
    """Yield the paths of the named files. A folder stands for all files below it."""
    for name in names:
        if Path(name).is_dir():
            yield from (str(path) for path in sorted(Path(name).rglob("*")) if path.is_file())
        else:
            yield name


def _read_payload(file: str) -> bytes:
    """Return a file up to the size of the largest payload. No rule reads more of a longer one."""
    with reading(file):
        if file == STDIN:
            return read_beginning(sys.stdin.buffer, PAYLOAD_BYTES_HARD_MAX)
        with Path(file).open("rb") as stream:
            return read_beginning(stream, PAYLOAD_BYTES_HARD_MAX)
