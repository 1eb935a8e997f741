"""Two tenants write and read the same names with each protocol."""

from __future__ import annotations

from contextlib import closing
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

from tests.conftest import MakeServer
from tests.protocols.speakers import PRIORITY, SPEAKERS, TIMEOUT_S, Kafka, Letter, Nats
from tests.support.extensions import needs
from tests.support.ports import free_ports
from tests.support.tenants import key_of, tenant_lines, write_document

TENANTS = ("shop", "other")
WITH_FULL_NAMES = ("mqtt",)


@pytest.mark.slow
def test_each_protocol_stays_in_its_tenant(start_server: MakeServer, tmp_path: Path) -> None:
    """Each address begins like the first tenant."""
    ports: dict[str, Any] = dict(zip(SPEAKERS, free_ports(len(SPEAKERS)), strict=True))
    document = write_document(tmp_path / "access", tenant_lines(*TENANTS))
    ports["nats"] = start_server(access_file=document, **{f"{name}_port": port for name, port in ports.items()}).port
    kinds = {"nats": Nats, **SPEAKERS}

    def address(tenant: str, protocol: str, reader: str) -> str:
        return f"{tenant}.shop.{reader}" if protocol in WITH_FULL_NAMES else f"shop.{reader}"

    for tenant in TENANTS:
        for reader in kinds:
            Nats(ports["nats"], key_of(tenant)).call("mailbox_create", address(tenant, "nats", reader))
            for writer, kind in kinds.items():
                letter = Letter(f"{tenant} {writer}".encode(), {PRIORITY: "normal"})
                kind(ports[writer], key_of(tenant)).write(address(tenant, writer, reader), letter)
    for tenant in TENANTS:
        for reader, kind in kinds.items():
            letters = kind(ports[reader], key_of(tenant)).read(address(tenant, reader, reader), len(kinds))
            assert [each.payload.decode() for each in letters] == [f"{tenant} {writer}" for writer in kinds], reader


@pytest.mark.slow
@needs("protocols.kafka")
def test_kafka_lists_and_offsets_have_short_names(start_server: MakeServer, tmp_path: Path) -> None:
    kafka = import_module("confluent_kafka")
    (port,) = free_ports(1)
    server = start_server(access_file=write_document(tmp_path / "access", tenant_lines(*TENANTS)), kafka_port=port)
    for offset, tenant in enumerate(TENANTS, 1):
        for name in ("orders", "shop.orders", f"only.{tenant}"):
            Nats(server.port, key_of(tenant)).call("mailbox_create", name, public=True)
        with closing(kafka.Consumer(Kafka(port, key_of(tenant)).options() | {"group.id": "g"})) as consumer:
            assert set(consumer.list_topics(timeout=TIMEOUT_S).topics) == {"orders", "shop.orders", f"only.{tenant}"}
            consumer.commit(offsets=[kafka.TopicPartition("orders", 0, offset)], asynchronous=False)
            found = consumer.committed([kafka.TopicPartition(name, 0) for name in ("orders", "shop.orders")], TIMEOUT_S)
            assert {each.topic: each.offset for each in found} == {"orders": offset, "shop.orders": kafka.OFFSET_INVALID}
