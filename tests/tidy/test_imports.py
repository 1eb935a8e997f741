"""Imports go in one direction: from the server down to the shared definitions, never back. There are no exceptions."""

import ast
import sys
from collections.abc import Iterator
from functools import cache
from typing import Final

import pytest

from broker_node.installed import FOLDERS
from tests.tidy.sources import CODE, ROOT, Source, imports, python

# From the lowest layer to the highest: its folders, and the libraries that they may import besides msgspec. A layer imports
# only itself and lower ones. `*` stands for each other folder or file there.
LAYERS: Final = {
    "mq9.* mq9.common mq9.protocol mq9.nats mq9.lmdb_format": "aiohttp boto3 botocore cryptography opentelemetry urllib3 yarl",
    "mq9.access mq9.policy": "cryptography jwt",
    "mq9.monitor": "aiohttp prometheus_client",
    "mq9.cards": "jwt urllib3 yaml",
    # The Python client.
    "mq9.client.runtime": "",
    "mq9.client.data": "cryptography opentelemetry pydantic_core",
    "mq9.client.transport": "websockets",
    "mq9.client.requests": "",
    "mq9.client.consumers": "anyio",
    "mq9.client.tasks": "pydantic",
    "mq9.client.replay": "",
    "mq9.client.inspection": "",
    "mq9.client.runs": "",
    "mq9.client.durable": "",
    "mq9.client.agents": "",
    "mq9.client.* mq9.adapters mq9.__init__": "",
    "mq9.integrations": "a2a agents amqp celery google kombu langchain_core langgraph mcp openai opentelemetry pydantic "
    "pydantic_ai pydantic_core starlette uvicorn",
    "mq9.a2a": "a2a google",
    "mq9.cli": "click cryptography jwt",
    # The meta service.
    "meta_service.api": "google grpc",
    "meta_service": "aiohttp anyio google grpc lmdb prometheus_client pysyncobj",
    # The core of a broker.
    "broker_node.access.rules broker_node.policy": "cryptography phonenumbers re2",
    "broker_node.base broker_node.__init__": "cronsim opentelemetry",
    "broker_node.storage": "boto3 botocore lmdb sortedcontainers",
    "broker_node.registry": "huggingface_hub numpy tantivy",
    "broker_node.access": "aiohttp anyio jwt numpy",
    "broker_node.pubsub": "",
    "broker_node.mailbox": "cryptography sortedcontainers",
    "broker_node.v1": "",
    "broker_node.commands broker_node.partitions broker_node.dispatch": "",
    "broker_node.clients": "websockets",
    "broker_node.cluster": "anyio google grpc h2",
    "broker_node.monitor": "aiohttp prometheus_client",
    "broker_node.core": "",
    # Extensions. JetStream is below the other protocols, because they use streams.
    "broker_node.protocols.jetstream": "crc32c sortedcontainers",
    "broker_node.protocols.* broker_node.features.*": "aiohttp anyio cramjam crc32c cryptography pamqp",
    # Programs.
    "broker_node.installed broker_node.restoration": "lmdb",
    "broker_node.process broker_node.__main__": "anyio",
    "broker_node.maintenance": "",
    "broker_node.cli": "anyio click",
    # The only modules of `mq9` that import a server. The manual shows these names.
    "mq9.testing mq9.registry": "pytest",
}
RANKS: Final = {name: rank for rank, layer in enumerate(LAYERS) for name in layer.split()}
LIBRARIES: Final = [{"msgspec", *names.split()} for names in LAYERS.values()]
EXTENSIONS: Final = ("broker_node.protocols", "broker_node.features")
PROCESS: Final = ("broker_node", "broker_node.process")
CORE: Final = "broker_node.core"
ADAPTERS: Final = [
    f"mq9.integrations.{name}"
    for name in ("durable", "langgraph", "openai_agents", "pydantic_ai", "recorded")
]
CLIENT_SIDE: Final = ("mq9.client", "mq9.integrations", "mq9.a2a", "mq9.cli")
TOOLS: Final = ("broker_node.maintenance", "broker_node.cli")
# All that runs in a broker's process.
BROKER: Final = [
    name.removesuffix(".*")
    for name in RANKS
    if name.startswith("broker_node.") and name not in TOOLS
]
# The inside of a meta node. The tools start meta nodes, and read their data directories.
META_NODE: Final = [
    f"meta_service.{path.stem}" for path in sorted((ROOT / "meta_service").glob("*.py"))
]

# Folders that must not use a lower one: separate programs, and parts of the cluster that know nothing of each other.
SEPARATE: Final = {
    "meta_service": CLIENT_SIDE,
    # they use the public names of mq9 and mq9.adapters
    **dict.fromkeys(ADAPTERS, ("mq9.client", "mq9.protocol")),
    **dict.fromkeys(BROKER, (*CLIENT_SIDE, *META_NODE)),
    "broker_node.maintenance": CLIENT_SIDE,
    "broker_node.cli": ("broker_node.storage",),  # broker_node.maintenance opens the stores for it
    "broker_node.features": ("broker_node.protocols", *CLIENT_SIDE, *META_NODE),
    "broker_node.cluster.transport": (
        "broker_node.cluster.replication",
        "broker_node.cluster.membership",
    ),
    "broker_node.cluster.replication": ("broker_node.cluster.membership", "broker_node.commands"),
    "broker_node.cluster.routing": (
        "broker_node.cluster.replication",
        "broker_node.cluster.membership",
    ),
}

# These decide; others read sockets and wait. So the same code runs for every transport and clock, and in tests.
WITHOUT_IO: Final = (
    "mq9.errors", "mq9.common.config.limits", "mq9.common.base.clock",
    "mq9.common.config.settings", "mq9.nats", "broker_node.access.rules.grants",
    "mq9.protocol", "broker_node.storage", "broker_node.pubsub", "broker_node.mailbox",
    "broker_node.v1", "broker_node.commands", "broker_node.partitions",
    "broker_node.dispatch.broker", "broker_node.clients.parser", "broker_node.features.schedules",
    "mq9.client.replay",
)  # fmt: skip
IO: Final = ("asyncio", "selectors", "socket", "ssl")


def _is_within(module: str, *packages: str) -> bool:
    return any(module == package or module.startswith(package + ".") for package in packages)


def _rule(module: str) -> str:
    """The name in LAYERS for a module."""
    names = [name for name in RANKS if _is_within(module, name.removesuffix(".*"))]
    assert names, f"the folder of {module} needs a layer"
    return max(names, key=lambda name: len(name.removesuffix(".*")))


def _is_permitted(source: str, target: str) -> bool:
    if any(
        _is_within(source, folder) and _is_within(target, *others)
        for folder, others in SEPARATE.items()
    ):
        return False
    rank, other = RANKS[_rule(source)], RANKS[_rule(target)]
    if rank == other and _is_within(source, *EXTENSIONS):  # each can be removed alone
        return source.split(".")[:3] == target.split(".")[:3]
    return other <= rank


def _name(source: Source) -> str:
    return source.path.removesuffix(".py").replace("/", ".")


@cache
def _imports() -> list[tuple[str, str]]:
    """Imports under TYPE_CHECKING too: they are dependencies of the reader."""
    return sorted(
        {(_name(source), module) for source in python(*CODE) for _, module in imports(source)}
    )


def test_imports_go_down() -> None:
    assert not [
        (source, module)
        for source, module in _imports()
        if _is_within(module, *CODE) and not _is_permitted(source, module)
    ]


@pytest.mark.parametrize(
    ("source", "target"),
    [
        ("broker_node.partitions.partition", "broker_node.features.webhooks.webhooks"),
        ("broker_node.cluster.node", "broker_node.installed"),
        ("broker_node.protocols.new.server", "broker_node.protocols.mqtt.server"),
        ("broker_node.features.new.rows", "broker_node.protocols.jetstream.streams"),
        ("mq9.client.consumers.consumer", "mq9.client.agents.workers"),
        ("mq9.client.agents.agent", "mq9.client.client"),
        ("mq9.integrations.langgraph.worker", "mq9.client.runs.run"),
        ("mq9.client.client", "broker_node.base.timers"),
        ("mq9.cli.tasks.task", "broker_node.cli.servers.server"),
        ("mq9.cli.tasks.task", "meta_service.api.client"),
        ("meta_service.rules", "broker_node.policy.checks"),
        ("broker_node.cluster.node", "mq9.client.client"),
        ("broker_node.restoration.marks", "meta_service.change"),
        ("broker_node.features.new.rows", "meta_service.change"),
        ("broker_node.process.server", "broker_node.maintenance.trim"),
        ("broker_node.cli.servers.workers", "broker_node.storage.lmdb_store"),
    ],
)
def test_rules_refuse(source: str, target: str) -> None:
    assert not _is_permitted(source, target)


def test_only_the_list_names_extensions() -> None:
    """The server is above them, but imports none."""
    folders = {
        ".".join(path.relative_to(ROOT).parts[1:-1])
        for path in ROOT.glob("broker_node/*/*/**/extension.py")
    }
    assert folders == set(FOLDERS)
    top = [
        (source, module) for source, module in _imports() if source.rpartition(".")[0] in PROCESS
    ]
    assert not [(source, module) for source, module in top if _is_within(module, *EXTENSIONS)]


def _names_from_core(tree: ast.Module) -> Iterator[tuple[str, str]]:
    """Each with its module. A whole module has no name."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from ((each.name, "") for each in node.names if _is_of_core(each.name))
        elif isinstance(node, ast.ImportFrom) and _is_of_core(module := node.module or ""):
            yield from ((module, each.name) for each in node.names)


@cache
def _exports() -> set[tuple[str, str]]:
    """The lists `__all__` in broker_node/core/."""
    exports = set()
    for source in python("broker_node"):
        for node in source.tree.body if _is_within(source.module, CORE) else ():
            if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "__all__":
                exports |= {(source.module, name) for name in ast.literal_eval(node.value)}
    return exports


def test_extensions_import_exactly_the_exports() -> None:
    sources = [each for each in python("broker_node") if _is_within(each.module, *EXTENSIONS)]
    used = {(each.module, name) for each in sources for name in _names_from_core(each.tree)}
    assert not [(source, name) for source, name in used if name not in _exports()]
    assert not _exports() - {name for _, name in used}, "no extension uses these"
    of_streams = {source for source, (module, _) in used if module == f"{CORE}.streams"}
    assert all(_is_within(source, "broker_node.protocols.jetstream") for source in of_streams)


@pytest.mark.parametrize(
    "code",
    [
        "from broker_node.mailbox.model import Mailbox",
        "from broker_node.core import cluster",
        "def later():\n import broker_node.core",
    ],
)
def test_import_beside_the_exports_is_found(code: str) -> None:
    assert set(_names_from_core(ast.parse(code))) - _exports()


def _bypasses(tree: ast.Module) -> Iterator[str]:
    """What the code does that is reserved for the core: see broker_node/dispatch/port.py."""
    nodes = list(ast.walk(tree))
    imported = [
        each
        for node in nodes
        if isinstance(node, ast.ImportFrom) and _is_of_core(node.module or "")
        for each in node.names
    ]
    names = {each.asname or each.name: each.name for each in imported}
    for node in nodes:
        match node:
            case ast.Call(func=ast.Name(id=name)) if _is_built_by_core(names.get(name, "")):
                yield f"builds a {names[name]}"
            case ast.ClassDef(bases=bases):
                kinds = [names.get(ast.unparse(base), "") for base in bases]
                yield from (
                    f"extends {kind}" for kind in kinds if kind == "Port" or _is_built_by_core(kind)
                )
            case ast.FunctionDef(name="reply_to_sends"):  # every `Client` has it
                yield "imitates a client"
            case ast.Attribute(attr="is_authorized" | "on_command" | "on_burst" as name):
                yield f"uses {name}"


def _is_of_core(module: str) -> bool:
    return _is_within(module, "broker_node") and not _is_within(module, *EXTENSIONS)


def _is_built_by_core(name: str) -> bool:
    # that one is between brokers, without a client
    return name.endswith(("Request", "Client")) and name != "InternalRequest"


def test_extensions_use_the_port() -> None:
    sources = {
        each.module.removeprefix("broker_node."): each
        for each in python("broker_node")
        if not _is_of_core(each.module)
    }
    assert not [(name, what) for name, each in sources.items() for what in _bypasses(each.tree)]


@pytest.mark.parametrize(
    "code",
    [
        "from broker_node.commands.request import Request as Asked\nAsked()",
        "from broker_node.commands.forwardable import NullClient\nclass Own(NullClient): ...",
        "from broker_node.dispatch.port import Port\nclass Own(Port): ...",
        "class Own:\n def reply_to_sends(self): ...",
        "request.is_authorized = True",
        "broker.on_command()",
    ],
)
def test_bypass_of_the_port_is_found(code: str) -> None:
    assert list(_bypasses(ast.parse(code)))


def test_libraries_are_those_of_the_layer() -> None:
    wrong = [
        (source, top)
        for source, module in _imports()
        if (top := module.partition(".")[0]) not in (*CODE, *LIBRARIES[RANKS[_rule(source)]])
        and top not in sys.stdlib_module_names
    ]
    assert not wrong


def test_decisions_are_separate_from_io() -> None:
    assert not [
        (source, module)
        for source, module in _imports()
        if _is_within(source, *WITHOUT_IO) and _is_within(module, *IO)
    ]


def test_table_names_only_what_exists_and_is_used() -> None:
    assert {_rule(_name(source)) for source in python(*CODE)} == RANKS.keys()
    used = {(RANKS[_rule(source)], module.partition(".")[0]) for source, module in _imports()}
    assert not [
        (layer, each)
        for rank, layer in enumerate(LAYERS)
        for each in LAYERS[layer].split()
        if (rank, each) not in used
    ]


def test_libraries_are_declared() -> None:
    """A package uses only what `pip install .` installs, or an extra names."""
    declared = (ROOT / "pyproject.toml").read_text().lower().replace("-", "_")
    indirect = {"botocore", "google"}  # dependencies of declared libraries
    assert not [
        each for libraries in LIBRARIES for each in libraries - indirect if each not in declared
    ]
