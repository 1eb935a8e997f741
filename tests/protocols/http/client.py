"""An HTTP client with a new connection for each request. It compares requests and replies with the OpenAPI description."""

import json
import re
import ssl
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPResponse, HTTPSConnection
from typing import Any, NamedTuple

from jsonschema import Draft202012Validator  # type: ignore[import-untyped]  # its types are in another package

from broker_node.protocols.http.openapi import description

DESCRIPTION = json.loads(description())
TIMEOUT_S = 30
Headers = dict[str, str] | None


class Reply(dict[str, Any]):
    status: int
    headers: Any


class Event(NamedTuple):
    id: str
    kind: str
    data: Any


def _validate(value: object, part: dict[str, Any]) -> None:
    schema = part["content"]["application/json"]["schema"]
    Draft202012Validator(schema | {"components": DESCRIPTION["components"]}).validate(value)


def read_reply(connection: HTTPConnection) -> Reply:
    with closing(connection), connection.getresponse() as response:
        reply = Reply(json.loads(response.read() or b"{}"))
    reply.status, reply.headers = response.status, response.headers
    return reply


def _events(response: HTTPResponse) -> Iterator[Event]:
    fields: dict[str, str] = {}
    for line in response:
        name, _, value = line.decode().rstrip("\n").partition(": ")
        fields[name] = value
        if not name and "data" in fields:
            yield Event(fields.get("id", ""), fields["event"], json.loads(fields["data"]))
            fields = {}


class Http:
    """A path without a slash at its start begins with the address of a mailbox."""

    def __init__(self, port: Any, token: str = "", tls: ssl.SSLContext | None = None) -> None:
        self.port, self.tls = int(port), tls
        self.headers = {"Authorization": f"Bearer {token}"} if token else {}
        self.used: set[str] = set()  # the operations that have succeeded

    def begin(self, path: str, body: Any = None, headers: Headers = None) -> HTTPConnection:
        """Send a request, which is a GET if it has no body."""
        host = f"127.0.0.1:{self.port}"
        connection = HTTPSConnection(host, context=self.tls) if self.tls else HTTPConnection(host)
        connection.timeout = TIMEOUT_S
        data = json.dumps(body, indent=1).encode() if isinstance(body, dict) else body
        connection.request(
            "GET" if body is None else "POST", _full(path), data, self.headers | (headers or {})
        )
        return connection

    def post(self, path: str, body: Any = b"", headers: Headers = None) -> Reply:
        reply = read_reply(self.begin(path, body, headers))
        for template, methods in DESCRIPTION["paths"].items():
            if (
                re.fullmatch(re.sub(r"{\w+}", "[^/]+", template), _full(path).partition("?")[0])
                and reply
            ):
                (operation,) = methods.values()
                _validate(
                    reply, operation["responses"]["200" if reply.status == 200 else "default"]
                )
                if reply.status == 200:
                    self.used.add(operation["operationId"])
                    if isinstance(body, dict):
                        _validate(body, operation["requestBody"])
        return reply

    def get(self, path: str, headers: Headers = None) -> Reply:
        return self.post(path, None, headers)

    def create(self, name: str) -> None:
        assert self.post("/v1/mailboxes", {"name": name})["mail_address"] == name

    def submit(self, box: str, headers: Headers = None) -> str:
        """Returns the path of the task."""
        return "{mail_address}/tasks/{task}".format(**self.post(f"{box}/tasks", b"work", headers))

    def fetch(self, box: str, **fields: object) -> Any:
        return self.post(f"{box}/fetch", {"group_name": "g", **fields})["messages"]

    def ack(self, box: str, message: Any, headers: Headers = None, **fields: object) -> Reply:
        body = {"group_name": "g", "msg_id": message["msg_id"], "fence": message["fence"], **fields}
        return self.post(f"{box}/ack", body, headers)

    def download(self, reference: dict[str, Any]) -> bytes:
        path = "{mailbox}/objects/{id}?parts={parts}".format(**reference)
        with closing(self.begin(path)) as link, link.getresponse() as response:
            assert response.headers["Content-Type"] == "application/octet-stream", response.read()
            self.used.add(_name_of("download", path))
            return response.read()

    @contextmanager
    def follow(self, task: str, last: str = "") -> Iterator[Iterator[Event]]:
        with (
            closing(self.begin(f"{task}/events", None, {"Last-Event-ID": last})) as link,
            link.getresponse() as response,
        ):
            assert response.headers["Content-Type"] == "text/event-stream", response.read()
            self.used.add(_name_of("follow", task))
            yield _events(response)


def _name_of(operation: str, path: str) -> str:
    return f"page_{operation}" if path.startswith("/v1/pages/") else operation


def _full(path: str) -> str:
    return path if path.startswith("/") else f"/v1/mailboxes/{path}"
