r"""Runs golden transcripts: the lines that clients and a server send to each other.

    # A title, then comments. Lines that begin with # are comments.
    @server max_payload=2048        run this transcript with a separate server that has these settings
    @mq9-only                       (core/ only) nats-server behaves differently; the comment explains why

    C> PUB greet *                  from the client to the server; `*` is replaced by the size of the next payload line
    C> hello
    S> MSG greet 1 *                from the server to the client; `*` matches any size (every frame has the correct size)
    S> hello
    C2> PING                        a second connection; a connection opens with its first line
    S2> PONG
    C> (close)                      the client closes the connection
    S2> (closed)                    the server has closed the connection

If the first line of a connection is not CONNECT, the runner first sends a default CONNECT with a PING, and
reads the PONG. The runner reads an INFO silently if no line expects it. The headers of HPUB and HMSG are
separate lines that end with an empty line; a line `...` before it matches any further headers. pattern.py
describes escapes and placeholders. `S> ?` stands for one frame that --rewrite-transcripts replaces.

Transcripts do not sleep. To show that no message arrives, they use a PING and its PONG. To let time pass,
they use a long poll: SEND with `mq9-delay` to a mailbox, then FETCH.
"""

import json
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tests.support.raw import Closed, Frame, RawClient
from tests.transcripts.pattern import (
    Mismatch,
    Variables,
    escape,
    match_payload,
    match_text,
    unescape,
)

LINE = re.compile(r"(?P<side>[CS])(?P<connection>\d*)>(?: (?P<text>.*))?")
# JSON fields with different values in each run, and their placeholders in a rewritten transcript.
VARIABLE_FIELDS = {
    "client_id": "<int>",
    "create_time": "<s>",
    "create_time_ms": "<ms>",
    "delay_id": "<str>",
    "last_seen": "<s>",
    "port": "<int>",
    "server_id": "<str>",
    "server_name": "<str>",
    "ts": "<s>",
}
VARIABLE_HEADER = re.compile(r"(mq9-create-time: )\d+")


@dataclass
class Step:
    """One frame that the client sends or receives. `lines` are its lines in the file, without `C>` or
    `S>`."""

    side: str
    connection: str
    first_line: int  # index in the file, from 0
    lines: list[str]

    @property
    def verb(self) -> str:
        return self.lines[0].split(" ", 1)[0]


@dataclass
class Transcript:
    path: Path
    lines: list[str]
    settings: dict[str, str] = field(default_factory=dict)
    mq9_only: bool = False
    steps: list[Step] = field(default_factory=list)


class FormatError(Exception):
    """The transcript is malformed. The text contains the file and the line."""


def read(path: Path) -> Transcript:
    """Parse one file. Raises FormatError."""
    transcript = Transcript(path, path.read_text().splitlines())
    if not transcript.lines or not transcript.lines[0].startswith("# "):
        raise FormatError(f"{path}: the first line must be a title (`# ...`)")
    number = 0
    while number < len(transcript.lines):
        line = transcript.lines[number]
        if line.startswith("@"):
            _directive(transcript, line)
        elif line and not line.startswith("#"):
            step = _step(transcript, number)
            transcript.steps.append(step)
            number += len(step.lines)
            continue
        number += 1
    return transcript


def _directive(transcript: Transcript, line: str) -> None:
    word, *values = line[1:].split()
    if word == "server" and values:
        transcript.settings.update(
            (value.partition("=")[0], value.partition("=")[2]) for value in values
        )
    elif word == "mq9-only":
        transcript.mq9_only = True
    else:
        raise FormatError(f"{transcript.path}: unknown directive: {line}")


def _step(transcript: Transcript, number: int) -> Step:
    """The step that begins at this line, with its header and payload lines."""
    side, connection, text = _parse_line(transcript, number)
    step = Step(side, connection, number, [text])
    words = text.split(" ")
    counted = side == "S" or words[-1] == "*"
    if step.verb in ("PUB", "MSG") and counted:
        _add_line(transcript, step)
    elif step.verb in ("HPUB", "HMSG") and counted:
        while step.lines[-1] != "":
            _add_line(transcript, step)
        _add_line(transcript, step)
    return step


def _add_line(transcript: Transcript, step: Step) -> None:
    number = step.first_line + len(step.lines)
    side, connection, text = _parse_line(transcript, number)
    if (side, connection) != (step.side, step.connection):
        raise FormatError(f"{transcript.path}:{number + 1}: the previous frame is not complete")
    step.lines.append(text)


def _parse_line(transcript: Transcript, number: int) -> tuple[str, str, str]:
    line = transcript.lines[number] if number < len(transcript.lines) else ""
    match = LINE.fullmatch(line)
    if match is None:
        raise FormatError(f"{transcript.path}:{number + 1}: expected C> or S>: {line!r}")
    return match["side"], match["connection"], match["text"] or ""


# --- Running -----------------------------------------------------------------------------------------------------


def encode(step: Step, variables: Variables) -> bytes:
    """The bytes of a `C>` step. Replaces `*` by the sizes."""
    lines = [unescape(variables.fill(line)) for line in step.lines]
    if len(lines) == 1:
        return lines[0] + b"\r\n"
    header = b"".join(line + b"\r\n" for line in lines[1:-1])
    payload = lines[-1]
    words = lines[0].split(b" ")
    if step.verb == "HPUB":
        words[-2] = b"%d" % len(header)
    words[-1] = b"%d" % (len(header) + len(payload))
    return b" ".join(words) + b"\r\n" + header + payload + b"\r\n"


def match_frame(step: Step, frame: Frame, variables: Variables) -> None:
    """Compare an `S>` step with the received frame. Raises Mismatch if it is different."""
    verb, _, rest = step.lines[0].partition(" ")
    if verb != frame.verb.decode():
        raise Mismatch(f"expected {step.lines[0]!r}\n     got {render(frame)}")
    if verb == "INFO":
        match_payload(rest, frame.payload, variables)
    elif verb == "-ERR":
        match_text(rest, frame.payload, variables)
    elif verb in ("MSG", "HMSG"):
        _match_message(step, rest, frame, variables)
    elif rest:
        raise Mismatch(f"expected {step.lines[0]!r}, got {frame.verb!r}")


def _match_message(step: Step, rest: str, frame: Frame, variables: Variables) -> None:
    expected = rest.split(" ")
    if len(expected) != len(frame.args):
        raise Mismatch(f"expected {step.lines[0]!r}\n     got {render(frame)}")
    for one, other in zip(expected, frame.args, strict=True):
        if one != "*":
            match_text(one, other, variables)
    header = [escape(line) for line in frame.header.split(b"\r\n")[:-1]]
    expected_header = step.lines[1:-1]
    if "..." in expected_header:
        expected_header.remove("...")
        header = header[: len(expected_header) - 1] + header[-1:]
    if len(header) != len(expected_header):
        raise Mismatch(f"expected headers {expected_header}\n     got {header}")
    for one, line in zip(expected_header, header, strict=True):
        match_text(one, line.encode(), variables)
    match_payload(step.lines[-1], frame.payload, variables)


class Run:
    """One run of a transcript against one server. `open_client` connects, but does not read INFO."""

    def __init__(self, transcript: Transcript, open_client: Callable[[], RawClient]) -> None:
        self.transcript = transcript
        self.variables = Variables()
        self.differences: dict[int, tuple[Step, list[str]]] = {}
        self._open_client = open_client
        self._clients: dict[str, RawClient] = {}

    def check(self) -> None:
        """Run the transcript. Raises AssertionError at the first difference."""
        for step in self.transcript.steps:
            try:
                self._execute(step)
            except (Mismatch, Closed, TimeoutError) as failure:
                position = f"{self.transcript.path.name}:{step.first_line + 1}"
                lines = "\n".join(f"{step.side}{step.connection}> {line}" for line in step.lines)
                raise AssertionError(
                    f"{position}\n{lines}\n{type(failure).__name__}: {failure}"
                ) from None
        self._check_rest()

    def rewrite(self) -> str:
        """Run the transcript and return its text, in which received frames replace all frames that are
        different."""
        for step in self.transcript.steps:
            if step.side == "S" and not step.lines[0].startswith("("):
                frame = self._receive(step)
                try:
                    match_frame(step, frame, self.variables)
                except Mismatch:
                    self.differences[step.first_line] = (step, render(frame))
            else:
                self._execute(step)
        return self._rewritten()

    def _rewritten(self) -> str:
        lines = list(self.transcript.lines)
        for first, (step, received) in sorted(self.differences.items(), reverse=True):
            prefix = f"S{step.connection}>"
            lines[first : first + len(step.lines)] = [
                f"{prefix} {line}".rstrip() for line in received
            ]
        return "\n".join(lines) + "\n"

    def close(self) -> None:
        for client in self._clients.values():
            client.close()

    def _execute(self, step: Step) -> None:
        client = self._client(step)
        text = step.lines[0]
        if text == "(close)":
            client.close()
            del self._clients[step.connection]
        elif text == "(closed)":
            rest = client.expect_closed()
            if rest:
                raise Mismatch(f"before the connection closed, the server sent {rest}")
        elif step.side == "C":
            client.send(encode(step, self.variables))
        else:
            match_frame(step, self._receive(step), self.variables)

    def _receive(self, step: Step) -> Frame:
        """The next frame. Skips an INFO that the step does not expect, because servers can send INFO at any
        time."""
        client = self._client(step)
        frame = client.frame()
        while frame.verb == b"INFO" and step.verb != "INFO":
            frame = client.frame()
        return frame

    def _client(self, step: Step) -> RawClient:
        client = self._clients.get(step.connection)
        if client is None:
            client = self._clients[step.connection] = self._open_client()
            if step.verb != "INFO":
                client.read_info()
            if step.side == "C" and step.verb != "CONNECT":
                client.connect()
        return client

    def _check_rest(self) -> None:
        """Fail if the server sent frames that are not in the transcript."""
        for name, client in self._clients.items():
            try:
                rest = client.flush()
            except Closed, OSError:
                continue
            assert not rest, (
                f"{self.transcript.path.name}: unexpected frames at the end of S{name}: {[render(frame) for frame in rest]}"
            )


# --- Writing -----------------------------------------------------------------------------------------------------


def render(frame: Frame) -> list[str]:
    """The lines of a frame in a transcript, with placeholders for values that are different in each run."""
    verb = frame.verb.decode()
    if verb in ("INFO", "-ERR"):
        return [f"{verb} {_render_payload(frame.payload)}"]
    if verb not in ("MSG", "HMSG"):
        return [verb]
    sizes = 2 if verb == "HMSG" else 1
    words = [verb, *(escape(arg) for arg in frame.args[:-sizes]), *(["*"] * sizes)]
    header = [
        VARIABLE_HEADER.sub(r"\1<ms>", escape(line)) for line in frame.header.split(b"\r\n")[:-1]
    ]
    return [" ".join(words), *header, _render_payload(frame.payload)]


def _render_payload(payload: bytes) -> str:
    if not payload.startswith(b"{"):
        return escape(payload)
    return json.dumps(
        _with_placeholders(json.loads(payload)), separators=(",", ":"), ensure_ascii=False
    )


def _with_placeholders(value: Any) -> Any:
    if isinstance(value, list):
        return [_with_placeholders(item) for item in value]
    if isinstance(value, dict):
        return {
            key: VARIABLE_FIELDS.get(key, _with_placeholders(item)) for key, item in value.items()
        }
    return value
