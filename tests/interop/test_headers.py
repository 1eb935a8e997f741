"""The official NATS clients read the headers that the broker writes, in several scripts.

    PROGRAM URL [SUBJECT BODY COUNT]...

For each triple, a program sends a request, or subscribes if BODY is empty, and reads COUNT
messages. It prints the payload, the name and the value for each header, separated by tabs.
"""

import json
import subprocess
import sys
from collections import defaultdict
from dataclasses import replace
from typing import Any

import pytest

from tests.conftest import MakeServer
from tests.interop.programs import JVM, PROGRAMS, Program, prepare
from tests.protocols.speakers import PRIORITY, SPEAKERS, Letter, RawKafka
from tests.support.header_texts import TEXT, WORD, decoded
from tests.support.ports import free_ports
from tests.support.raw import RawClient

pytestmark = [pytest.mark.interop, pytest.mark.slow, pytest.mark.timeout(1200)]

_BY_NAME = {program.name: program for program in PROGRAMS}
CLIENTS = (
    replace(_BY_NAME["nats-py"], command=(sys.executable, "{source}/headers.py")),
    replace(_BY_NAME["nats.js-3"], command=("node", "{source}/headers.mjs")),
    replace(_BY_NAME["nats.go"], build=(("go", "build", "-o", "{build}/suite", "./headers"),)),
    replace(
        _BY_NAME["jnats"],
        command=("java", *JVM, "-cp", "{build}/lib/*", "{source}/HeaderReader.java"),
    ),
)
OPTIONS = {"mq9-key": WORD, "mq9-tags": f"a,{WORD}", "mq9-fair-key": WORD}
PAYLOADS = {"context", "options", "dead", "sends", *SPEAKERS}


def fill(client: RawClient, ports: dict[str, int]) -> None:
    """Store one message for each of PAYLOADS in `box`, and one in the stream `S`."""

    def call(command: str, body: object, headers: dict[str, str] | None = None) -> Any:
        reply = client.call(f"$mq9.AI.{command}".encode(), body, headers=headers)
        assert not reply["error"], reply
        return reply

    def report(payload: bytes, **fields: object) -> None:
        call("MSG.SEND.jobs", payload)
        fetch = {"group_name": "g", "deliver": "earliest", "config": {"fence": True}}
        [job] = call("MSG.FETCH.jobs", fetch)["messages"]
        ack = {"group_name": "g", "msg_id": job["msg_id"], "fence": job["fence"]}
        call("MSG.ACK.jobs", ack | fields)

    for name in ("box", "talk", "earlier"):
        call("MAILBOX.CREATE", {"name": name})
    call("MAILBOX.CREATE", {"name": "jobs", "dead_letter": "box"})
    call("MSG.SEND.earlier", TEXT.encode(), {"mq9-session": "talk"})
    call("MSG.SEND.box", b"context", {"mq9-session": "talk", "mq9-context": "2048"})
    call("MSG.SEND.box", b"options", OPTIONS)
    report(b"dead", outcome="dead", reason=TEXT)
    report(b"job", sends=[{"to": "box", "payload": "sends", "headers": {"note": TEXT}}])
    for name, port in ports.items():
        speaker = RawKafka if name == "kafka" else SPEAKERS[name]
        speaker(port).write("box", Letter(name.encode(), {"note": TEXT, PRIORITY: "normal"}))
    stream = {"name": "S", "subjects": ["s.*"], "allow_direct": True}
    assert "error" not in client.call(b"$JS.API.STREAM.CREATE.S", stream)
    assert "error" not in client.call(f"s.{WORD}".encode(), b"stream")


def fetch_words(group: str, **config: object) -> list[str]:
    body = {"group_name": group, "deliver": "earliest", "config": config}
    return ["$mq9.AI.MSG.FETCH.box", json.dumps(body), str(len(PAYLOADS))]


@pytest.mark.parametrize("program", CLIENTS, ids=lambda program: program.name)
def test_client_reads_the_headers_of_the_broker(program: Program, start_server: MakeServer) -> None:
    command = prepare(program)
    ports = {name: free_ports(1)[0] for name in SPEAKERS}
    server = start_server(**{f"{name}_port": port for name, port in ports.items()})
    fill(server.raw(), ports)
    command += [server.url, "$JS.API.DIRECT.GET.S", '{"seq":1}', "1"]
    command += fetch_words("stream", stream=True)
    command += fetch_words("window", window=100, fence=True)
    command += ["$mq9.AI.MAILBOX.MSG.box.*", "", str(len(PAYLOADS))]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr

    read: dict[tuple[str, str], list[str]] = defaultdict(list)
    for line in done.stdout.splitlines():
        payload, name, value = line.split("\t")
        if program.name == "jnats":
            assert value.isascii(), line
            value = decoded(value)
        read[payload, name].append(value)
    on_each_path = [TEXT] * 3
    contexts = map(json.loads, read["context", "mq9-context"])
    assert [each["messages"][0]["text"] for each in contexts] == on_each_path
    histories = map(json.loads, read["dead", "mq9-dead-letter-history"])
    assert [each[0]["reason"] for each in histories] == on_each_path
    assert read["dead", "mq9-dead-letter-error"] == on_each_path
    for payload in ("sends", *SPEAKERS):
        assert read[payload, "note"] == on_each_path, payload
    for name, value in OPTIONS.items():
        assert read["options", name] == [value] * 3
    assert read["stream", "Nats-Subject"] == [f"s.{WORD}"]
