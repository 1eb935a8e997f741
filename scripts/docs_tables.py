"""Generates the tables in docs/ from the code. A test in tests/tidy detects outdated tables.

    python -m scripts.docs_tables      update the tables and the settings in the schema of the Helm chart (make docs)

A generated table is between `<!-- table: NAME -->` and `<!-- end -->`. People write the rest of a page.
"""

import ast
import asyncio
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import click
from prometheus_client.core import Metric

import mq9
from broker_node.installed import COMMANDS
from broker_node.monitor.metrics import BrokerCollector
from broker_node.process.server import Server
from meta_service.settings import FIELDS as META_FIELDS
from mq9 import errors
from mq9.cli.common.parameters import ConnectionOption
from mq9.cli.root import app
from mq9.common.base.clock import SystemClock
from mq9.common.config import limits
from mq9.common.config import settings as settings_module
from mq9.common.config.settings import FIELDS, Settings, env, flag
from scripts import helm_schema

ROOT = Path(__file__).parents[1]
MARKED = re.compile(r"(<!-- table: (?P<name>[a-z]+) -->\n).*?(<!-- end -->)", re.DOTALL)


def _table(header: tuple[str, ...], rows: Sequence[tuple[str, ...]]) -> str:
    lines = [header, tuple("---" for _ in header), *rows]
    return "".join(
        f"| {' | '.join(cell.replace('|', chr(92) + '|') for cell in line)} |\n" for line in lines
    )


def _command_sections() -> dict[str, str]:
    """Return the link to each command's section in the protocol, by the name of the command."""
    links = {}
    for page in (ROOT / "docs" / "protocol").glob("*.md"):
        for name in re.findall(r"(?m)^#+ ([A-Z]+\.[A-Z]+)$", page.read_text()):
            anchor = name.lower().replace(".", "")
            links[name] = f"{page.name}#{anchor}"
    return links


def commands() -> str:
    """All mq9 commands: the subject and the first sentence of the docstring of the handler module."""
    sections = _command_sections()
    rows = []
    for noun_verb, command in COMMANDS.items():
        module = sys.modules[command.handler.__module__]
        subject, _, sentence = (
            (module.__doc__ or "").partition("\n\n")[0].replace("\n", " ").partition(": ")
        )
        name = ".".join(token.decode() for token in noun_verb)
        if not re.match(rf"{re.escape(name)}(\.|$)", subject) or not sentence:
            raise SystemExit(
                f"{module.__file__}: the docstring must begin with `{name}...: DESCRIPTION`"
            )
        if name not in sections:
            raise SystemExit(f"{name} needs a section in one of docs/protocol/*.md")
        rows.append((f"[`$mq9.AI.{subject}`]({sections[name]})", sentence.strip()))
    return _table(("subject", "what it does"), rows)


def error_codes() -> str:
    """All error codes, with the exception that clients raise."""
    rows = []
    for code, row in errors.CODES.items():
        kind = type(errors.from_reply(code, "")).__name__
        retry = "yes" if row.retryable else ""
        rows.append(
            (f"`{code}`", f"`{row.template}`", str(row.status), retry, f"`{kind}`", row.doc)
        )
    return _table(("code", "text", "status", "retry", "exception", "when"), rows)


def settings() -> str:
    """All settings of a broker: flag, environment variable, default, description."""
    rows = []
    for name, field in FIELDS.items():
        default = f"`{field.default}`" if field.default != "" else ""
        rows.append((f"`{flag(name)}`", f"`{env(name)}`", default, field.metadata["doc"]))
    return _table(("flag", "environment", "default", "what it is"), rows)


def meta_settings() -> str:
    """All settings of a meta node: flag, default, description."""
    rows = [
        (
            f"`{flag(name)}`",
            f"`{field.default}`" if field.default != "" else "",
            field.metadata["doc"],
        )
        for name, field in META_FIELDS.items()
    ]
    return _table(("flag", "default", "what it is"), rows)


def _readable(name: str, value: float) -> str:
    """The value with the unit from its name: `_BYTES`, `_MS` or `_S`."""
    if "_BYTES" in name and isinstance(value, int):
        for size, unit in ((1 << 40, "TiB"), (1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")):
            if value >= size and value % size == 0:
                return f"{value // size} {unit}"
        return f"{value:,} B"
    if re.search(r"_MS(_|$)", name):
        return f"{value:,} ms"
    if re.search(r"_S(_|$)", name):
        return f"{int(value) // 86_400} days" if value >= 10 * 86_400 else f"{value:,} s"
    return f"{value:,}"


def _constants(source: str) -> dict[str, ast.expr]:
    """The annotated names of a module and of its classes, with their values."""
    nodes = [
        node
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.AnnAssign) and node.value is not None
    ]
    return {
        node.target.id: node.value
        for node in nodes
        if isinstance(node.target, ast.Name) and node.value is not None
    }


def _limit_lines() -> Iterator[tuple[str, str, str, bool]]:
    """(section, name, reason, whether users can meet it) of each constant in mq9/common/config/limits.py, in order."""
    section = ""
    source = Path(limits.__file__).read_text()
    names = _constants(source)
    comment: list[str] = []  # the comment lines directly above the present line
    for line in source.splitlines():
        if match := re.fullmatch(r"# --- (.+?) -+", line):
            section = match[1]
        elif line.startswith("#"):
            comment.append(line)
            continue
        name = line.partition(": Final")[0]
        if name in names:
            reason = " ".join(part.removeprefix("#").removeprefix(":").strip() for part in comment)
            yield section, name, reason, any(part.startswith("#:") for part in comment)
        comment = []


def _flags_of_limits() -> dict[str, str]:
    """Name of a limit -> the flag that has this limit as its default."""
    fields = _constants(Path(settings_module.__file__).read_text())
    flags = {}
    for name, value in fields.items():
        for node in ast.walk(value):
            if (
                isinstance(node, ast.Attribute)
                and ast.unparse(node.value) == "limits"
                and name in FIELDS
            ):
                flags[node.attr] = f"`{flag(name)}`"
    return flags


def limit_values() -> str:
    """The limits that users can meet, by section: value, reason, and the setting that changes the limit."""
    flags = _flags_of_limits()
    sections: dict[str, list[tuple[str, ...]]] = {}
    for section, name, reason, is_listed in _limit_lines():
        if not is_listed:
            continue
        row = (f"`{name}`", _readable(name, getattr(limits, name)), reason, flags.get(name, ""))
        sections.setdefault(section, []).append(row)
    header = ("limit", "value", "why", "setting")
    return (
        "".join(f"\n## {section}\n\n{_table(header, rows)}" for section, rows in sections.items())
        + "\n"
    )


def metric_families() -> list[Metric]:
    """All metrics of a broker. Starts a broker to read them."""

    async def collect() -> list[Metric]:
        quick = Settings(
            host="127.0.0.1", port=0, monitor_port=-1, storage="memory", embedding="none"
        )
        server = Server(quick, SystemClock())
        families: list[Metric] = []

        def on_ready() -> None:
            families.extend(BrokerCollector(server).collect())
            server.stop()

        await server.run(on_ready)
        return families

    return asyncio.run(collect())


def metrics() -> str:
    """All metrics of a broker: name, type, description."""
    suffixes = {"counter": "_total", "info": "_info"}
    rows = [
        (f"`{family.name}{suffixes.get(family.type, '')}`", family.type, family.documentation)
        for family in metric_families()
    ]
    return _table(("metric", "kind", "what"), rows)


EVERY_SETTING = {
    "server": "every [setting](settings.md)",
    "broker": "every [setting](settings.md)",
    "meta": "every [setting of the meta service](meta-nodes.md#settings-of-a-meta-node)",
}


def leaves(command: Any, words: tuple[str, ...] = ()) -> Iterator[tuple[str, Any]]:
    """(words, command) of each `mq9` command that has no subcommands."""
    context = click.Context(command)
    if not isinstance(command, click.Group):
        yield " ".join(words), command
        return
    for name in command.list_commands(context):
        yield from leaves(command.get_command(context, name), (*words, name))


def _is_common(option: Any) -> bool:
    """Whether many commands have this option: connection options, --json, --help, and the hidden settings of brokers."""
    return isinstance(option, ConnectionOption) or option.hidden or option.name in {"help", "json"}


def _first_sentence(text: str) -> str:
    return re.split(
        r"(?<=[^.])\.(?:\s|$)", " ".join(text.partition("\n\n")[0].rstrip(":").split()), maxsplit=1
    )[0]


def cli() -> str:
    """All `mq9` commands: arguments, specific options, and the first sentence of the help text."""
    rows = []
    for words, command in leaves(app):
        context = click.Context(command)
        arguments = [
            each.make_metavar(context)
            for each in command.params
            if isinstance(each, click.Argument)
        ]
        options = [
            each.opts[0]
            for each in command.params
            if isinstance(each, click.Option) and not _is_common(each)
        ]
        shown = EVERY_SETTING.get(words) or " ".join(f"`{option}`" for option in options)
        rows.append(
            (f"`mq9 {' '.join((words, *arguments))}`", _first_sentence(command.help), shown)
        )
    return _table(("command", "what it does", "options"), rows)


def python_api() -> str:
    """The public names of the package, with the first sentence of each docstring. The site adds the rest."""
    rows = [
        (f"`mq9.{name}`", _first_sentence(getattr(mq9, name).__doc__))
        for name in mq9.__all__
        if name != "__version__"
    ]
    return _table(("name", "what it is"), rows)


TABLES: dict[str, Callable[[], str]] = {
    "api": python_api,
    "cli": cli,
    "commands": commands,
    "errors": error_codes,
    "limits": limit_values,
    "metasettings": meta_settings,
    "metrics": metrics,
    "settings": settings,
}


def rewritten(text: str) -> str:
    """`text` with current tables."""
    return MARKED.sub(lambda match: match[1] + TABLES[match["name"]]() + match[3], text)


def pages() -> list[Path]:
    """All pages with generated tables."""
    return [
        path for path in sorted((ROOT / "docs").rglob("*.md")) if MARKED.search(path.read_text())
    ]


def main() -> None:
    """Update the pages with outdated tables, and the schema of the Helm chart."""
    for path in pages():
        text = path.read_text()
        new = rewritten(text)
        if new != text:
            path.write_text(new)
            print(f"wrote {path.relative_to(ROOT)}")
    helm_schema.main()


if __name__ == "__main__":
    main()
