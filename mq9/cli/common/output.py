"""Prints results: tables for people, tab-separated lines for pipes, JSON for programs.

Standard output contains only the result. Progress and errors go to standard error. Colours and
column titles appear only on a terminal, and colours only if NO_COLOR is not set.

Other clients choose many of these texts, for example descriptions of agents. So `line`, `note` and
`json_line` replace all characters that control a terminal, also in a pipe, because its last program
usually prints to a terminal. Only `--raw` prints payloads unchanged, and only to a pipe or a file.
"""

import base64
import os
import sys
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, Final

from mq9.common.config.limits import GROUP_LAG_COUNT_MAX
from mq9.errors import Mq9Error

if TYPE_CHECKING:
    from click._termui_impl import ProgressBar

    from mq9.client.data.message import MailboxInfo, Message


# The first two ranges are control characters, which start escape sequences. The other characters
# change the direction of the text, or end a line.
_CONTROLS: Final = (
    *range(0x20),
    *range(0x7F, 0xA0),
    0x61C,
    0x200E,
    0x200F,
    *range(0x2028, 0x202F),
    *range(0x2066, 0x206A),
)
# Tables for `str.translate`.
_REPLACED: Final = {code: "\ufffd" for code in _CONTROLS if chr(code) not in "\t\n"}
_ESCAPED: Final = {code: f"\\u{code:04x}" for code in _CONTROLS}
_ONE_LINE: Final = {ord(char): " " for char in "\t\n"}
_CELL: Final = _REPLACED | _ONE_LINE
# ANSI codes.
_BOLD: Final = 1
_RED: Final = 31
# The JSON of a message has these fields only if they are not empty.
_OPTIONAL_FIELDS: Final = ("context", "context_omitted", "sender", "sealed_id", "seal_error")


class Problem(str):
    """A text that reports a problem: it is red in tables on a terminal."""

    __slots__ = ()


def _coloured(text: str, code: int) -> str:
    """Return `text` in an ANSI colour or style, if standard output shows colours."""
    shows_colours = sys.stdout.isatty() and not os.environ.get("NO_COLOR")
    return f"\033[{code}m{text}\033[0m" if shows_colours else text


def line(text: str, *, is_bold: bool = False) -> None:
    """Print one line of the result."""
    shown = text.translate(_REPLACED)
    if isinstance(text, Problem):
        shown = _coloured(shown, _RED)
    elif is_bold:
        shown = _coloured(shown, _BOLD)
    sys.stdout.write(f"{shown}\n")


def piece(text: str) -> None:
    """Print a piece of the result at once, without the end of a line."""
    sys.stdout.write(text.translate(_REPLACED))
    sys.stdout.flush()


def note(text: str) -> None:
    """Print one line to standard error."""
    sys.stderr.write(text.translate(_REPLACED) + "\n")


def clean_logs() -> None:
    """Print warnings with `note`, unless the program configures logging.

    Their exceptions often quote a payload, which must not control the terminal.
    """
    import logging  # noqa: PLC0415  # --help does not need it

    class Notes(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            try:
                note(self.format(record))
            except Exception:  # noqa: BLE001  # A wrong log call must not stop the program.
                self.handleError(record)

    logging.lastResort = Notes(logging.WARNING)


def escape_controls(json: str) -> str:
    """Return one line of JSON with the same value, in which `line` has nothing to replace."""
    return json.translate(_ESCAPED)


def json_line(value: object) -> None:
    """Print one JSON object on one line. The flush shows it to the reader of a pipe at once."""
    from mq9.common.files import exact_json  # noqa: PLC0415  # --help does not need it

    is_unicode = (sys.stdout.encoding or "").lower().startswith("utf")
    text = exact_json.dumps(value, ensure_ascii=not is_unicode)
    sys.stdout.write(escape_controls(text) + "\n")
    sys.stdout.flush()


def partial(is_partial: bool) -> dict[str, bool]:
    """Return the JSON field that marks an incomplete result, or nothing for a complete one."""
    return {"partial": True} if is_partial else {}


def result(values: dict[str, Any], text: str | None, *, as_json: bool) -> None:
    """Print the result of a command: `values` as JSON, otherwise `text`, if any."""
    if as_json:
        json_line(values)
    elif text is not None:
        line(text)


def error(failure: Mq9Error, *, as_json: bool) -> None:
    """Print an error: as text, or as the JSON of an error reply."""
    if as_json:
        json_line({"error": failure.text, "code": failure.code})
        return
    note(f"error: {failure}")
    for extra in getattr(failure, "__notes__", ()):
        note(extra)


def table(columns: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    """Print aligned rows below column titles, or tab-separated rows without titles in a pipe."""
    cells = [[_cell_text(value) for value in row] for row in rows]
    if not sys.stdout.isatty():
        for row in cells:
            line("\t".join(row))
        return
    widths = [max(map(len, column)) for column in zip(columns, *cells, strict=True)]
    line("  ".join(map(str.ljust, columns, widths)).rstrip(), is_bold=True)
    for row in cells:
        padded = [cell.ljust(width) for cell, width in zip(row, widths, strict=True)]
        shown = [
            _coloured(text, _RED) if isinstance(cell, Problem) else text
            for cell, text in zip(row, padded, strict=True)
        ]
        sys.stdout.write("  ".join(shown).rstrip() + "\n")


def _cell_text(value: object) -> str:
    """Return a value as one line without control characters. A `Problem` remains one."""
    text = str(value).translate(_CELL)
    return Problem(text) if isinstance(value, Problem) else text


def fields(values: dict[str, object]) -> None:
    """Print one name and value per line."""
    width = max(map(len, values), default=0)
    for name, value in values.items():
        text = str(value).translate(_ONE_LINE)
        line(f"{name:<{width}}  {text}" if sys.stdout.isatty() else f"{name}\t{text}")


def progress(label: str, total: int) -> ProgressBar[int]:
    """Return a progress bar for a `with` block. It shows only if standard error is a terminal."""
    import click  # noqa: PLC0415  # `mq9 verify` and tests use this module without it

    return click.progressbar(
        length=total,
        label=label,
        show_pos=True,
        file=sys.stderr,
        hidden=not sys.stderr.isatty(),
        update_min_steps=max(1, total // 200),  # so that the bar costs nothing per message
    )


def time_text(seconds: float) -> str:
    """Format a time since 1970 as local time, and 0 as `never`."""
    from datetime import UTC, datetime  # noqa: PLC0415  # only few commands need it

    if not seconds:
        return "never"
    return datetime.fromtimestamp(seconds, UTC).astimezone().isoformat(sep=" ", timespec="seconds")


def duration_text(seconds: float) -> str:
    """Format a duration in its two largest units: 3m12s."""
    minutes, rest_s = divmod(int(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    days, hours = divmod(hours, 24)
    if days:
        return f"{days}d{hours}h"
    if hours:
        return f"{hours}h{minutes}m"
    if minutes:
        return f"{minutes}m{rest_s}s"
    return f"{rest_s}s"


def lag_text(lag: int) -> str:
    """Format the lag of a group. A plus sign says that the broker may have stopped counting."""
    return f"{lag}+" if lag >= GROUP_LAG_COUNT_MAX else str(lag)


def groups_json(mailbox: MailboxInfo) -> list[dict[str, Any]]:
    """Return the groups of a mailbox for JSON. One whose lag is only a minimum is marked."""
    import msgspec  # noqa: PLC0415  # --help does not need it

    return [msgspec.to_builtins(each) | partial(each.is_lag_capped) for each in mailbox.groups]


def size_text(size_bytes: float) -> str:
    """Format a size with its unit: 1.5 MiB."""
    for unit in ("B", "KiB", "MiB", "GiB"):
        if size_bytes < 1024:
            return f"{size_bytes:.0f} {unit}" if unit == "B" else f"{size_bytes:.1f} {unit}"
        size_bytes /= 1024
    return f"{size_bytes:.1f} TiB"


def message(received: Message, *, as_json: bool, raw: bool, **more: object) -> None:
    """Print one message at once: only its payload (`raw`), as JSON, or for people."""
    if raw:
        _print_payload(received)
    elif as_json:
        message_json(received, **more)
    else:
        _print_message_text(received, *map(str, more.values()))


def _print_payload(received: Message) -> None:
    if received.seal_error:
        note(f"message {received.msg_id} is sealed and cannot be opened: {received.seal_error}")
    elif received.is_reference:
        note(f"message {received.msg_id} is {_file_text(received)}")
    elif sys.stdout.isatty():
        line(received.text)
    else:
        sys.stdout.buffer.write(received.payload + b"\n")
        sys.stdout.buffer.flush()


def _file_text(received: Message) -> str:
    return f"a file of {size_text(received.size)}: `mq9 fetch --save DIRECTORY` stores it"


def message_json(received: Message, **more: object) -> None:
    """Print a message as JSON, with `more` fields.

    A payload in UTF-8 is text, and any other is base64. `payload_encoding` states which.
    """
    try:
        payload = received.payload.decode()
        encoding = "text"
    except UnicodeDecodeError:
        payload = base64.b64encode(received.payload).decode()
        encoding = "base64"
    optional = {
        name: getattr(received, name) for name in _OPTIONAL_FIELDS if getattr(received, name)
    }
    json_line(
        {
            "msg_id": received.msg_id,
            "priority": received.priority,
            "create_time": received.create_time,
            "create_time_ms": received.create_time_ms,
            "payload": payload,
            "payload_encoding": encoding,
            "headers": received.headers,
            "key": received.key,
            "tags": received.tags,
            "deliveries": received.deliveries,
            "expires_at": received.expires_at,
            **optional,
            **more,
        }
    )


def _print_message_text(received: Message, *first_attributes: str) -> None:
    """Print one line with the attributes, and then the headers, the context and the payload."""
    attributes = [
        *first_attributes,
        f"#{received.msg_id}",
        str(received.priority),
        time_text(received.create_time),
    ]
    if received.key:
        attributes.append(f"key={received.key}")
    if received.tags:
        attributes.append(f"tags={','.join(received.tags)}")
    if received.deliveries > 1:
        attributes.append(f"deliveries={received.deliveries}")
    if received.sender:
        attributes.append(f"sender={received.sender}")
    line("  ".join(attributes), is_bold=True)
    for name, value in received.headers.items():
        line(f"{name}: {value}")
    for earlier in received.context:
        direction = "from" if earlier["role"] == "agent" else "to"
        line(f"> {direction} {earlier['to']}: {earlier['text']}".translate(_ONE_LINE))
    if received.seal_error:
        line(f"(sealed, and cannot be opened: {received.seal_error})\n")
    elif received.is_reference:
        line(f"({_file_text(received)})\n")
    else:
        line(received.text + "\n")
    sys.stdout.flush()
