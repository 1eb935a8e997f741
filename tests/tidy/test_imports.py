"""Imports go in one direction: from the server down to the shared definitions, never back."""

from __future__ import annotations

import sys
from functools import cache
from typing import Final

from tests.tidy.sources import CODE, ROOT, Source, imports, python

# A partition has the MQTT sessions of its slot, and a broker passes messages to them. These parts use their owner in turn.
MQTT_IN_PARTITION: Final = {
    "broker_node.protocols.mqtt.sessions.overview": (),
    "broker_node.protocols.mqtt.sessions.session_filters": (),
    "broker_node.protocols.mqtt.sessions.session_host": ("msgspec",),
    "broker_node.protocols.mqtt.sessions.session_queue": (),
    "broker_node.protocols.mqtt.sessions.session_rows": ("msgspec",),
    "broker_node.protocols.mqtt.sessions.session_store": ("msgspec",),
    "broker_node.protocols.mqtt.sessions.session_wills": (),
}
MQTT_IN_BROKER: Final = {
    "broker_node.protocols.mqtt.errands": ("msgspec",),
    "broker_node.protocols.mqtt.mailbox_topics": ("msgspec",),
    "broker_node.protocols.mqtt.publishing": (),
    "broker_node.protocols.mqtt.retained": ("msgspec",),
    "broker_node.protocols.mqtt.sessions.session_client": ("msgspec",),
    "broker_node.protocols.mqtt.sessions.session_copies": ("msgspec",),
    "broker_node.protocols.mqtt.sessions.sessions": (),
}

# Packages and modules from the lowest layer to the highest, with the third-party libraries that each may import.
# A module belongs to the longest name that fits. It imports from its own package and from the packages above it in this table.
LAYERS: Final[dict[str, tuple[str, ...]]] = {
    "mq9.grpc_engine": (),
    "mq9.limits": (),
    "mq9.shares": (),
    "mq9.features": (),
    "mq9.errors": (),
    "mq9.text_files": (),
    "mq9.clock": (),
    "mq9.disk": (),
    "mq9.certificates": (),
    "mq9.certificate_ends": ("cryptography",),
    "mq9.peers": (),
    "mq9.peer_status": ("msgspec",),
    "mq9.networks": (),
    "mq9.http_response": (),
    "mq9.http_post": ("idna",),
    "mq9.settings": (),
    "mq9.nats.frames": ("msgspec",),
    "mq9.nats.encoder": (),
    "mq9.nats.seeds": ("cryptography",),
    "mq9.protocol.address": (),
    "mq9.protocol.priority": (),
    "mq9.protocol.duration": (),
    "mq9.protocol.attempts": (),
    "mq9.protocol.headers": (),
    "mq9.protocol.message": (),
    "broker_node.base._loops": (),
    "broker_node.base.loops": ("msgspec",),
    "mq9.nats": ("msgspec",),
    "mq9.protocol": ("msgspec",),
    "mq9.logs": ("msgspec",),
    "mq9.process_one": (),
    "mq9.program": (),
    "mq9.tracing": ("msgspec", "opentelemetry"),
    "mq9.v1": (),
    "broker_node.storage": ("lmdb", "msgspec", "sortedcontainers", "zstandard"),
    "broker_node.registry": ("huggingface_hub", "msgspec", "numpy", "tantivy", "yaml"),
    "mq9.monitor": ("aiohttp", "msgspec", "prometheus_client"),
    "mq9.client": ("anyio", "cryptography", "msgspec", "opentelemetry", "pydantic", "websockets"),
    "mq9": (),
    "mq9.s3": ("boto3", "botocore"),
    "broker_node.storage.backup": ("boto3", "botocore", "msgspec"),
    "mq9.access.principal": (),
    "mq9.policy": ("msgspec", "numpy", "re2"),
    "mq9.access": ("aiohttp", "anyio", "cryptography", "jwt", "msgspec"),
    "mq9.meta": ("google", "grpc"),
    "meta_service": ("aiohttp", "anyio", "google", "grpc", "lmdb", "prometheus_client", "pysyncobj"),
    # The broker of one node.
    "broker_node": (),
    "broker_node.base.loop_hooks": (),
    "broker_node.access.control": (),
    "broker_node.base.event_loop": (),
    "broker_node.base.counters": (),
    "broker_node.access.injection_scores": (),
    "broker_node.pubsub": (),
    "broker_node.features.webhooks": (),
    "broker_node.mailbox": ("cronsim", "msgspec", "sortedcontainers"),
    "broker_node.storage.s3_archive": (),
    "broker_node.base.dialect": ("msgspec",),
    "broker_node.client": (),
    "broker_node.base.subjects": (),
    "broker_node.v1": ("msgspec",),
    "broker_node.protocols.jetstream": ("msgspec", "sortedcontainers"),
    "broker_node.protocols.mqtt.wire.packets": ("msgspec",),
    "broker_node.protocols.mqtt.wire.topics": (),
    "broker_node.protocols.mqtt.wire.messages": ("msgspec",),
    "broker_node.partition": (),
    **MQTT_IN_PARTITION,
    "broker_node.commands.audit": (),
    "broker_node.base.tracing": ("opentelemetry",),
    "broker_node.commands.request": ("msgspec",),
    "broker_node.commands.windows": (),
    "broker_node.commands.feeds": ("msgspec",),
    "broker_node.commands.content": ("msgspec",),
    "broker_node.commands.references": ("msgspec",),
    "broker_node.commands.sends": ("msgspec",),
    "broker_node.commands.delays": ("msgspec",),
    "broker_node.features.schedules.requests": (),
    "broker_node.commands.delivery_options": ("msgspec",),
    "broker_node.commands.agent_mailboxes": (),
    "broker_node.commands.gate": (),
    "broker_node.commands.rejections": (),
    "broker_node.commands.handlers": ("msgspec",),
    "broker_node.v1.handlers": ("msgspec",),
    "broker_node.protocols.jetstream.api.calls": ("msgspec",),
    "broker_node.protocols.jetstream.api.grants": ("msgspec",),
    "broker_node.protocols.jetstream.api.acks": ("msgspec",),
    "broker_node.protocols.jetstream.api.atomic_batches": ("msgspec",),
    "broker_node.protocols.jetstream.api.fast_batches": ("msgspec",),
    "broker_node.protocols.jetstream.api.publish": ("msgspec",),
    "broker_node.protocols.jetstream.api.stream_gets": ("msgspec",),
    "broker_node.protocols.jetstream.api.retained": ("msgspec",),
    "broker_node.protocols.jetstream.api.stream_api": ("msgspec",),
    "broker_node.protocols.jetstream.api.consumer_api": ("msgspec",),
    "broker_node.protocols.jetstream.api.account_api": ("msgspec",),
    "broker_node.protocols.jetstream.api.routes": ("msgspec",),
    "broker_node.protocols.jetstream.api.runs": ("msgspec",),
    "broker_node.commands.table": (),
    "broker_node.commands.forwardable": (),
    "broker_node.features.federation": ("msgspec",),
    "broker_node.cluster_interface": (),
    "broker_node.standalone": (),
    "broker_node.clients.session_access": ("msgspec",),
    "broker_node.protocols.mqtt.interfaces": (),
    "broker_node.broker": ("msgspec",),
    **MQTT_IN_BROKER,
    "broker_node.clients": ("msgspec", "websockets"),
    "broker_node.protocols.mqtt": ("msgspec",),
    # What makes one broker of several nodes.
    "broker_node.cluster.view": ("google", "msgspec"),
    "broker_node.cluster.partitions": (),
    "broker_node.cluster.routing": ("msgspec",),
    "broker_node.cluster.push": (),
    "broker_node.cluster.routing.mailbox_router": ("msgspec",),
    "broker_node.cluster.transport": ("google", "grpc", "h2", "msgspec"),
    "broker_node.cluster.replication": ("google", "msgspec"),
    "broker_node.cluster.membership": ("anyio", "grpc", "msgspec"),
    "broker_node.cluster.discovery": ("msgspec",),
    "broker_node.cluster.pubsub": ("msgspec",),
    "broker_node.cluster.node": (),
    "broker_node.restoration": ("lmdb", "msgspec"),
    "broker_node.protocols.kafka": ("crc32c", "msgspec"),
    # The process.
    "broker_node.monitor": ("aiohttp", "msgspec", "prometheus_client"),
    "broker_node.server": ("anyio",),
    "broker_node.growing_server": ("anyio",),
    "broker_node.ready": (),
    "broker_node.__main__": (),
    "mq9.testing": ("msgspec", "pytest"),
    "mq9.integrations": ("langchain_core", "langgraph", "mcp", "msgspec", "pydantic_core", "uvicorn"),
    "mq9.integrations.a2a": ("a2a", "google", "msgspec", "starlette", "uvicorn"),
    "mq9.integrations.celery": ("amqp", "celery", "kombu"),
    "mq9.cli": ("anyio", "click", "msgspec"),
}
ORDER: Final = {package: index for index, package in enumerate(LAYERS)}
ORDER["broker_node.protocols.jetstream"] = ORDER[
    "broker_node.partition"
]  # a partition has its streams, and they use its components
ORDER.update(dict.fromkeys(MQTT_IN_PARTITION, ORDER["broker_node.partition"]))
ORDER.update(dict.fromkeys(MQTT_IN_BROKER, ORDER["broker_node.broker"]))

# Separate programs: they share definitions, never code that runs.
SEPARATE: Final = {
    "broker_node": ("meta_service", "mq9.client"),
    "meta_service": ("mq9.client", "broker_node.storage", "broker_node.registry"),
}
LMDB_FORMAT: Final = ("mq9.storage.lmdb_file", "mq9.storage.pages")  # they know the files of LMDB, which both programs have

# These packages decide; others read sockets and wait. So the same code runs for every transport and clock, and in tests.
WITHOUT_IO: Final = (
    "mq9.errors", "mq9.limits", "mq9.clock", "mq9.settings", "mq9.nats", "mq9.access.grants", "mq9.protocol", "broker_node.storage",
    "broker_node.pubsub", "broker_node.mailbox", "broker_node.v1", "broker_node.commands", "broker_node.partition",
)  # fmt: skip
IO: Final = ("asyncio", "selectors", "socket", "ssl")


def _is_within(module: str, *packages: str) -> bool:
    return any(module == package or module.startswith(package + ".") for package in packages)


def _package(module: str) -> str:
    return max((package for package in LAYERS if _is_within(module, package)), key=len)


@cache
def _imports() -> list[tuple[Source, int, str]]:
    return [(source, line, module) for source in python(*CODE) for line, module in imports(source)]


def test_imports_go_down() -> None:
    """Imports under TYPE_CHECKING too: they are dependencies of the reader."""
    wrong = [
        f"{source.path}:{line} imports {module}, which is in a higher layer"
        for source, line, module in _imports()
        if _is_within(module, *CODE) and ORDER[_package(module)] > ORDER[_package(source.module)]
    ]
    assert not wrong


def test_separate_programs_do_not_import_each_other() -> None:
    wrong = [
        f"{source.path}:{line} imports {module}"
        for source, line, module in _imports()
        for program, others in SEPARATE.items()
        if _is_within(source.module, program) and _is_within(module, *others) and not _is_within(module, *LMDB_FORMAT)
    ]
    assert not wrong


def test_libraries_are_those_of_the_table() -> None:
    wrong = [
        f"{source.path}:{line} imports {module}"
        for source, line, module in _imports()
        if not _is_within(module, *CODE)
        and (top := module.partition(".")[0]) not in sys.stdlib_module_names
        and top not in LAYERS[_package(source.module)]
    ]
    assert not wrong


def test_decisions_are_separate_from_io() -> None:
    wrong = [
        f"{source.path}:{line} imports {module}"
        for source, line, module in _imports()
        if _is_within(source.module, *WITHOUT_IO) and _is_within(module, *IO)
    ]
    assert not wrong


def test_table_names_only_what_exists_and_is_used() -> None:
    packages = {_package(source.module) for source in python(*CODE)}
    used = {(_package(source.module), module.partition(".")[0]) for source, _, module in _imports()}
    unused = [f"{package}: {library}" for package in LAYERS for library in LAYERS[package] if (package, library) not in used]
    assert not unused
    assert not LAYERS.keys() - packages - {"broker_node.base._loops"}  # written in C


def test_libraries_are_declared() -> None:
    """A package uses only what `pip install mq9` installs, or an extra names."""
    declared = (ROOT / "pyproject.toml").read_text().lower().replace("-", "_")
    indirect = {"botocore", "google", "onnx", "wordllama"}  # dependencies of declared libraries, or optional ones
    used = {library for libraries in LAYERS.values() for library in libraries} - indirect
    assert not [library for library in sorted(used) if library.replace("nats", "nats_py") not in declared]
