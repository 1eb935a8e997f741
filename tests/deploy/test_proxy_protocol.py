"""Behind HAProxy and nginx with the PROXY protocol, each port applies grants to the client's address, and audits it."""

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

import mq9
from broker_node.clients.arrival import NO_HEADER, UNEXPECTED_HEADER
from tests.broker.hosted import HOST, Hosted
from tests.cli.conftest import Cli
from tests.deploy.balancers import balancing
from tests.protocols.speakers import PRIORITY, SPEAKERS, Letter, Nats, RawKafka
from tests.support.certificates import Authority
from tests.support.extensions import needs
from tests.support.ports import free_ports

pytestmark = [
    pytest.mark.slow,
    *(needs(f"protocols.{name}") for name in ("mqtt", "amqp", "http", "kafka")),
]

BALANCER = "127.0.0.2"
LETTER = Letter(b"hello", {PRIORITY: "normal"})
WRITERS = {**SPEAKERS, "kafka": RawKafka, "nats": Nats}


@contextmanager
def _behind(
    kind: str, lines: str, directory: Path, **settings: Any
) -> Iterator[tuple[Hosted, dict[str, int]]]:
    """A broker, and the ports of its load balancer by protocol. `lines` are added to the common part of its configuration."""
    access = directory / "access"
    access.write_text(
        f"anyone may manage, send, receive > from={HOST}\nanyone may receive $audit\n"
    )
    settings |= {f"{name}_port": 0 for name in (*SPEAKERS, "monitor")}
    hosted = Hosted(access_file=str(access), audit_retention_s=3600, **settings)
    ports = dict(zip(SPEAKERS, free_ports(len(SPEAKERS)), strict=True))
    others = {
        name: [port, *[hosted.server.ports[f"{name}_port"]] * 3] for name, port in ports.items()
    }
    addresses = [(HOST, hosted.port, hosted.server.monitor_port)] * 3
    source = f"source {BALANCER}" if kind == "haproxy" else f"proxy_bind {BALANCER};"
    edit = partial(re.sub, r"(?m)^(defaults|stream \{)$", rf"\1\n{source}\n{lines}")
    try:
        with balancing(kind, addresses, directory, others, edit) as (ports["nats"], _):
            yield hosted, ports
    finally:
        hosted.stop()


@pytest.mark.parametrize(
    ("kind", "lines"),
    [
        ("haproxy", "default-server send-proxy"),
        ("haproxy", "default-server send-proxy-v2 proxy-v2-options crc32c"),
        ("haproxy", "default-server send-proxy-v2 ssl verify none"),
        ("nginx", "proxy_protocol on;"),
    ],
)
def test_grants_and_audit_see_the_client(kind: str, lines: str, tmp_path: Path) -> None:
    settings, writers = {"proxy_networks": BALANCER}, dict(WRITERS)
    direct = partial(mq9.connect_sync, timeout_s=60)
    flags: list[str] = []
    if "ssl" in lines:
        authority = Authority(tmp_path / "authority")
        pair = authority.issue("server")
        settings |= {"tls_cert": str(pair.cert), "tls_key": str(pair.key)}
        direct = partial(direct, tls_ca=str(authority.cert))
        flags = ["--tls-ca", str(authority.cert)]
        del writers["nats"]  # its client does the handshake itself: see test_entrance.py
    with (
        _behind(kind, lines, tmp_path, **settings) as (hosted, ports),
        direct(f"nats://{HOST}:{hosted.port}") as client,
    ):
        client.mailbox_create("box")
        for name, writer in writers.items():
            writer(ports[name]).write("box", LETTER)
        assert len(client.fetch("box", deliver="earliest")) == len(writers)
        log = Cli(f"nats://{HOST}:{hosted.port}").ok("audit", "--json", *flags)
    events = map(json.loads, log.out.splitlines())
    assert [each["address"] for each in events if each["command"] == "MSG.SEND"] == [HOST] * len(
        writers
    )


@pytest.mark.parametrize(
    ("lines", "networks", "cause"),
    [("", BALANCER, NO_HEADER), ("default-server send-proxy-v2", "", UNEXPECTED_HEADER)],
    ids=["missing", "unexpected"],
)
def test_each_protocol_names_a_mismatch(
    lines: str, networks: str, cause: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "mq9")
    with _behind("haproxy", lines, tmp_path, proxy_networks=networks) as (_, ports):
        for name in ("nats", "amqp", "http"):
            with pytest.raises(Exception, match=cause):
                WRITERS[name](ports[name]).write("box", LETTER)
        with import_module("tests.protocols.mqtt.raw").RawDevice(ports["mqtt"]) as device:
            assert cause in str(device.connect().connack)
        with pytest.raises(Exception, match=r"0 left|reset|pipe"):
            RawKafka(ports["kafka"]).write("box", LETTER)
    assert re.search(f"Kafka client .*{cause}", caplog.text)
