"""Reads the text, the token counts and the end of a model's response. No IO.

It knows the four wire formats that providers and local servers use: Chat Completions, Responses,
Anthropic's Messages and Gemini. Any other response is recorded too, but has no text and no counts.
"""

import re
from contextlib import suppress
from typing import Any, Final

import msgspec

_LINE_END: Final = re.compile(rb"\r\n?|\n")
# Of each tuple, a format has at most one name. Anthropic and Gemini count some tokens separately.
_INPUT_COUNTS: Final = (
    ("prompt_tokens", "input_tokens", "promptTokenCount"),
    ("cache_read_input_tokens",),
    ("cache_creation_input_tokens",),
)
_OUTPUT_COUNTS: Final = (
    ("completion_tokens", "output_tokens", "candidatesTokenCount"),
    ("thoughtsTokenCount",),
)


class _Counts(msgspec.Struct):
    """The only fields of a whole response that are decoded, because it can be large."""

    usage: Any = None
    usageMetadata: Any = None  # noqa: N815  # Gemini's name


_whole_decoder: Final = msgspec.json.Decoder(_Counts | list[_Counts])


class ResponseReader:
    """Reads one response: a stream of server-sent events with `feed`, or else with `read_whole`."""

    def __init__(self) -> None:
        self._counts: dict[str, int] = {}
        self._line: list[bytes] = []  # The chunks of an incomplete line.
        self._is_known_format = False
        self._has_end = False

    @property
    def input_tokens(self) -> int:
        return self._sum(_INPUT_COUNTS)

    @property
    def output_tokens(self) -> int:
        return self._sum(_OUTPUT_COUNTS)

    @property
    def is_truncated(self) -> bool:
        """Whether a stream in a known format lacks its end marker, as after an error event."""
        return self._is_known_format and not self._has_end

    def read_whole(self, body: bytes) -> None:
        with suppress(msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
            decoded = _whole_decoder.decode(body)
            for each in decoded if isinstance(decoded, list) else [decoded]:
                self._count(each.usage or each.usageMetadata)

    def feed(self, chunk: bytes) -> str:
        """Read the next chunk of a stream, and return the text that it adds to the reply."""
        *lines, rest = _LINE_END.split(chunk)
        if lines:
            lines[0] = b"".join((*self._line, lines[0]))
            self._line.clear()
        self._line.append(rest)
        return "".join(map(self._read_line, lines))

    def _read_line(self, line: bytes) -> str:
        if not line.startswith(b"data:"):
            return ""
        data = line.removeprefix(b"data:").strip()
        if data == b"[DONE]":
            self._has_end = True
            return ""
        try:
            event = msgspec.json.decode(data)
        except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
            return ""
        if not isinstance(event, dict):
            return ""
        for holder in (event, event.get("response"), event.get("message")):
            if isinstance(holder, dict):
                self._count(holder.get("usage") or holder.get("usageMetadata"))
        self._note_progress(event)
        return _text_in(event)

    def _note_progress(self, event: dict[str, Any]) -> None:
        match event:
            case (
                {"choices": [{"finish_reason": str()}, *_]}
                | {"candidates": [{"finishReason": str()}, *_]}
                | {"promptFeedback": {"blockReason": str()}}
                | {"type": "message_stop" | "response.completed" | "response.incomplete"}
            ):
                self._has_end = True
            case (
                {"choices": list()}
                | {"candidates": list()}
                | {"type": "message_start" | "response.created"}
            ):
                self._is_known_format = True

    def _count(self, usage: object) -> None:
        """Keep the highest of each count, because a stream repeats its growing totals."""
        if not isinstance(usage, dict):
            return
        for name, number in usage.items():
            if type(number) is int and number > self._counts.get(name, 0):
                self._counts[name] = number

    def _sum(self, parts: tuple[tuple[str, ...], ...]) -> int:
        return sum(max(self._counts.get(name, 0) for name in names) for names in parts)


def _text_in(event: dict[str, Any]) -> str:
    """Return the text for the user in one event, without reasoning and arguments of tools."""
    match event:
        case (
            {"choices": [{"delta": {"content": str(text)}}, *_]}
            | {"type": "content_block_delta", "delta": {"text": str(text)}}
            | {"type": "response.output_text.delta", "delta": str(text)}
        ):
            return text
        case {"candidates": [{"content": {"parts": list(parts)}}, *_]}:
            spoken = (each for each in parts if isinstance(each, dict) and not each.get("thought"))
            return "".join(str(each.get("text") or "") for each in spoken)
        case _:
            return ""
