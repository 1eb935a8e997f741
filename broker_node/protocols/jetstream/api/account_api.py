"""The JetStream requests that name no stream: INFO, STREAM.NAMES and STREAM.LIST.

The broker of the client answers them. It takes the names from its directory, and keeps those that
the client may see. INFO and STREAM.LIST then ask the leaders of these streams for descriptions.
"""

from collections.abc import Callable
from typing import Annotated, Any, Final

import msgspec

from broker_node.core import Request, Scan, Session
from broker_node.protocols.jetstream.api.calls import ParsedSubject, respond
from broker_node.protocols.jetstream.api.grants import may_see
from broker_node.protocols.jetstream.streams.api_levels import API_LEVEL
from broker_node.protocols.jetstream.streams.config import fields_in, typed
from broker_node.protocols.jetstream.streams.directory import Directory
from broker_node.protocols.jetstream.streams.errors import bad_request, converted
from broker_node.protocols.jetstream.streams.subjects import is_valid
from mq9.common.config.limits import (
    STREAM_LIST_PAGE_MAX,
    STREAM_NAMES_PAGE_MAX,
    STREAM_STEP_ROWS,
    STREAM_SUBJECT_BYTES_MAX,
)
from mq9.errors import Mq9Error, error

# The numbers in the brief description of a stream.
_USAGE: Final = ("memory", "storage", "consumers", "reserved_memory", "reserved_storage")


class _Query(msgspec.Struct, forbid_unknown_fields=True):
    """The body of STREAM.NAMES and STREAM.LIST."""

    offset: Annotated[int, msgspec.Meta(ge=0, lt=1 << 31)] | None = None
    subject: str | None = None  # only streams that store one of these subjects


def _query(request: Request) -> _Query:
    query = typed(fields_in(request.payload), _Query)
    subject = query.subject
    if subject and (len(subject) > STREAM_SUBJECT_BYTES_MAX or not is_valid(subject.encode())):
        raise bad_request("`subject` is not a valid subject")
    return query


def _with_names(request: Request, subject: str | None, then: Callable[[list[str]], None]) -> None:
    """Call `then` with the sorted names of the visible streams, filtered by `subject`."""
    directory = request.broker.parts[Directory]
    pattern = (subject or "").encode()

    def scan() -> Scan:
        names = yield from directory.names([pattern] if pattern else ())
        found = list(names)
        visible = []
        for start in range(0, len(found), STREAM_STEP_ROWS):
            if start:
                yield STREAM_STEP_ROWS
            step = found[start : start + STREAM_STEP_ROWS]
            visible += [name for name in step if may_see(request.client.access, name)]
        then(sorted(visible))

    def on_complete(failure: Mq9Error | None) -> None:
        if failure is None:
            directory.scans.run(request.client.id, scan(), request.fail, request.account.name)
        else:
            request.fail(failure)

    directory.when_complete(on_complete)


def _names(request: Request, _: ParsedSubject) -> None:
    """Reply with one page of stream names."""
    query = _query(request)

    def reply(names: list[str]) -> None:
        offset = min(query.offset or 0, len(names))
        page = names[offset : offset + STREAM_NAMES_PAGE_MAX]
        respond(
            request,
            {
                "total": len(names),
                "offset": offset,
                "limit": STREAM_NAMES_PAGE_MAX,
                "streams": page or None,
            },
        )

    _with_names(request, query.subject, reply)


def _list(request: Request, _: ParsedSubject) -> None:
    """Reply with one page of descriptions, and the names of streams whose leader did not reply."""
    query = _query(request)

    def describe(names: list[str]) -> None:
        offset = min(query.offset or 0, len(names))

        def reply(infos: dict[str, Any], missing: list[str]) -> None:
            body = {
                "total": len(names),
                "offset": offset,
                "limit": STREAM_LIST_PAGE_MAX,
                "streams": [infos[name] for name in sorted(infos)],
            }
            respond(request, body | _marks_for(request, missing))

        page = names[offset : offset + STREAM_LIST_PAGE_MAX]
        request.broker.parts[Directory].describe(page, request.account.name, reply, is_brief=False)

    _with_names(request, query.subject, describe)


def _marks_for(request: Request, missing: list[str]) -> dict[str, object]:
    """Return the fields of a list that lacks these streams.

    Tools show the rest of such a list, so it is no error. But nats-py hides `missing` from its
    caller, who would take the streams for deleted.
    """
    if not missing:
        return {}
    if isinstance(request.client, Session) and request.client.is_nats_py:
        failure = error("UNAVAILABLE", reason=f"the leader of {missing[0]} has not replied, retry")
        return {"missing": missing, "error": converted(failure).body}
    return {"missing": missing}


def _info(request: Request, _: ParsedSubject) -> None:
    """Reply with the total usage of the visible streams, and the counters of the API."""
    directory = request.broker.parts[Directory]

    def reply(usages: dict[str, Any], missing: list[str]) -> None:
        limits = dict.fromkeys(
            ("max_memory", "max_storage", "max_streams", "max_consumers", "max_ack_pending"), -1
        )
        limits |= {
            "memory_max_stream_bytes": -1,
            "storage_max_stream_bytes": -1,
            "max_bytes_required": False,
        }
        used = dict.fromkeys(_USAGE, 0)
        for usage in usages.values():
            for name, amount in zip(_USAGE, usage, strict=True):
                used[name] += amount
        # The total does not include this request.
        api = {"level": API_LEVEL, "total": directory.requests - 1, "errors": directory.errors}
        body = {**used, "streams": len(usages) + len(missing), "limits": limits, "api": api}
        respond(request, {**body, "missing": missing} if missing else body)

    _with_names(
        request,
        None,
        lambda names: directory.describe(names, request.account.name, reply, is_brief=True),
    )


HANDLERS: Final[dict[str, Callable[[Request, ParsedSubject], None]]] = {
    "INFO": _info,
    "STREAM.NAMES": _names,
    "STREAM.LIST": _list,
}
