"""`mq9 stream` and `mq9 bucket`: show and remove the streams and buckets of JetStream clients."""

import json
import sys
from typing import TYPE_CHECKING, Annotated, Any, Final

import click

from mq9.cli.common import output
from mq9.cli.common.command import Session, command
from mq9.cli.common.parameters import Verbs, argument, option
from mq9.errors import Mq9Error, error, from_reply

if TYPE_CHECKING:
    from mq9.client.client import Client

stream = Verbs("stream", help="Show and remove JetStream streams.")
bucket = Verbs("bucket", help="Show JetStream key-value buckets and object stores.")
app = Verbs(commands=[stream, bucket])

Name = Annotated[str, argument("Stream name. A bucket's stream begins with KV_ or OBJ_.")]

# The kind of a bucket, by the prefix of the name of its stream.
_KINDS: Final = {"KV": "key-value", "OBJ": "objects"}
# The error code of mq9, by the code of a JetStream error.
_CODES: Final = {403: "FORBIDDEN", 404: "MAILBOX_NOT_FOUND", 503: "UNAVAILABLE"}


async def call_api(
    client: Client, call: str, name: str = "", /, **fields: object
) -> dict[str, Any]:
    """Send a request of the JetStream API, and return its reply. `name` is that of a stream."""

    def decode(payload: bytes) -> dict[str, Any]:
        reply: dict[str, Any] = json.loads(payload)
        if failure := reply.get("error"):
            raise _error(failure, name)
        reply.pop("type", None)
        return reply

    subject = f"$JS.API.{call}.{name}" if name else f"$JS.API.{call}"
    body = json.dumps(fields).encode() if fields else b""
    return await client.channel.connection.call(
        client.channel.attempts(None), subject, body, decode
    )


def _error(failure: dict[str, Any], name: str) -> Mq9Error:
    code = _CODES.get(failure["code"], "INVALID_REQUEST")
    if code == "MAILBOX_NOT_FOUND":
        return from_reply(code, f"stream {name} does not exist; see `mq9 stream ls`")
    return from_reply(code, failure["description"])


def _stream_name(text: str) -> str:
    """Check and return the name of a stream. People also copy the address of its mailbox."""
    name = text.removeprefix("$js.")
    is_valid = bool(name) and name.isprintable() and set(name).isdisjoint(".*>~ ")
    if not is_valid:
        raise error(
            "INVALID_REQUEST", reason=f"{text!r} is not the name of a stream; see `mq9 stream ls`"
        )
    return name


async def all_items(
    client: Client, call: str, field: str, name: str = ""
) -> tuple[list[Any], dict[str, Any]]:
    """Return the items of all pages of a list, which each reply has in `field`.

    The second result has the JSON fields that say what the list lacks.
    """
    all_missing: list[str] = []
    items: list[Any] = []
    offset = 0
    while True:
        reply = await call_api(client, call, name, offset=offset)
        page = reply[field] or []
        missing = reply.get("missing") or []
        if missing:
            output.note(f"the list lacks {', '.join(missing)}, whose broker does not answer")
        items += page
        all_missing += missing
        offset += len(page) + len(missing)
        if offset >= reply["total"] or not (page or missing):
            break
    if all_missing:
        return items, {**output.partial(True), "missing": all_missing}
    return items, {}


@command(stream, "ls")
async def ls(session: Session) -> None:
    """List the streams that you may read or manage, including those of buckets."""
    async with session.client() as client:
        streams, gaps = await all_items(client, "STREAM.LIST", "streams")
    if session.json:
        output.json_line({"streams": streams, **gaps})
        return
    rows = [
        (
            each["config"]["name"],
            each["state"]["messages"],
            output.size_text(each["state"]["bytes"]),
            each["state"]["consumer_count"],
            " ".join(each["config"].get("subjects", ())),
        )
        for each in streams
    ]
    output.table(("NAME", "MESSAGES", "SIZE", "CONSUMERS", "SUBJECTS"), rows)


@command(stream, "info")
async def info(session: Session, name: Name) -> None:
    """Print a stream's state and its consumers' positions."""
    name = _stream_name(name)
    async with session.client() as client:
        found = await call_api(client, "STREAM.INFO", name)
        try:
            consumers, gaps = await all_items(client, "CONSUMER.LIST", "consumers", name)
        except Mq9Error as failure:
            if failure.code != "FORBIDDEN":
                raise
            output.note(f"the consumers are not shown: {failure.text}")
            consumers, gaps = [], output.partial(True)
    if session.json:
        output.json_line({**found, "consumers": consumers, **gaps})
        return
    config = found["config"]
    state = found["state"]
    sequences = f"{state['first_seq']} to {state['last_seq']}" if state["messages"] else "-"
    output.fields(
        {
            "name": name,
            "subjects": " ".join(config.get("subjects", ())),
            "storage": config["storage"],
            "retention": config["retention"],
            "messages": state["messages"],
            "size": output.size_text(state["bytes"]),
            "sequences": sequences,
            "consumers": state["consumer_count"],
        }
    )
    if consumers:
        output.line("")
        rows = [
            (each["name"], each["num_pending"], each["num_ack_pending"], each["num_redelivered"])
            for each in consumers
        ]
        output.table(("CONSUMER", "NOT DELIVERED", "NOT ACKNOWLEDGED", "REDELIVERED"), rows)


@command(stream, "rm")
async def rm(
    session: Session,
    name: Name,
    yes: Annotated[bool, option("--yes", "-y", help="Do not ask for confirmation.")] = False,
) -> None:
    """Remove a stream with its messages and consumers.
    On a terminal, the command asks for confirmation.
    """
    name = _stream_name(name)
    if not yes and sys.stdin.isatty() and sys.stdout.isatty():
        click.confirm(f"Remove {name} with all messages?", abort=True)
    async with session.client() as client:
        await call_api(client, "STREAM.DELETE", name)
    output.result({"removed": name}, None, as_json=session.json)


@command(bucket, "ls")
async def bucket_ls(session: Session) -> None:
    """List the buckets that you may read or manage.
    `mq9 stream` shows and removes their streams.
    """
    async with session.client() as client:
        streams, gaps = await all_items(client, "STREAM.LIST", "streams")
    buckets = []
    for each in streams:
        prefix, _, name = each["config"]["name"].partition("_")
        if prefix in _KINDS and name:
            state = {field: each["state"][field] for field in ("messages", "bytes")}
            buckets.append(
                {"name": name, "kind": _KINDS[prefix], **state, "stream": each["config"]["name"]}
            )
    if session.json:
        output.json_line({"buckets": buckets, **gaps})
        return
    rows = [
        (
            each["name"],
            each["kind"],
            each["messages"],
            output.size_text(each["bytes"]),
            each["stream"],
        )
        for each in buckets
    ]
    output.table(("NAME", "KIND", "MESSAGES", "SIZE", "STREAM"), rows)
