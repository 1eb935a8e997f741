"""The one table of folders: the part that each one belongs to, and the tests that a change affects.

A path, or the id of a test, belongs to the longest name in the table that it begins with. So each
test is in exactly one part. A change outside the table, such as one of the Makefile, affects all
tests. changes.py adds the tests that import a changed file, or contain its name.
"""

from dataclasses import KW_ONLY, dataclass
from functools import cache
from typing import Final

CORE: Final = "core"
PROTOCOLS: Final = "protocols"  # and the optional features
CLIENT: Final = "client"  # for Python, with the command line
ADAPTERS: Final = "adapters"
SDKS: Final = "sdks"
DEPLOYMENT: Final = "deployment"
PARTS: Final = (CORE, PROTOCOLS, CLIENT, ADAPTERS, SDKS, DEPLOYMENT)


@dataclass(frozen=True)
class Folder:
    part: str
    _: KW_ONLY
    # folders and files of tests; a folder of tests also affects itself
    affects: tuple[str, ...] = ()
    # A regular expression. A change also affects each file of tests that has a match, in any case.
    word: str = ""
    # of the conformance suite, it affects only the tests for this language, and those for none
    language: str = ""


EVERYTHING: Final = Folder(CORE, affects=("tests", "sdk/conformance"))
_MANUAL: Final = ("tests/docs", "tests/examples")
_DOCUMENT: Final = Folder(DEPLOYMENT, affects=_MANUAL)
_DEPLOYMENT: Final = Folder(DEPLOYMENT, affects=("tests/deploy",), word="tests.deploy")
_COMMAND_LINE: Final = Folder(
    CLIENT, affects=("tests/cli", "tests/deploy", *_MANUAL), word=r"\bcli\b"
)
# These tests try all protocols and features, and need not name them.
_ALL_WAYS: Final = (
    "tests/access",
    "tests/bounds",
    "tests/mixed",
    "tests/options",
    "tests/policy",
    "tests/protocols/test_each_to_each.py",
)


def _extension(*tests: str, word: str, part: str = PROTOCOLS) -> Folder:
    return Folder(part, affects=(*tests, *_ALL_WAYS, *_MANUAL), word=word)


def _client(language: str) -> Folder:
    return Folder(SDKS, affects=("sdk/conformance",), word="sdk.conformance", language=language)


def _tests_of(part: str, *names: str) -> dict[str, Folder]:
    return dict.fromkeys(names, Folder(part))


FOLDERS: Final[dict[str, Folder]] = {
    # The product
    "broker_node": EVERYTHING,
    "broker_node/cli": _COMMAND_LINE,
    "broker_node/features/agent_protocols": _extension(
        "tests/features/agent_protocols", "tests/protocols/mqtt", word="a2a"
    ),
    "broker_node/features/federation": _extension("tests/features/federation", word="peers"),
    "broker_node/features/schedules": _extension("tests/features/schedules", word="schedule"),
    "broker_node/features/webhooks": _extension("tests/features/webhooks", word="webhook"),
    "broker_node/protocols/amqp": _extension("tests/protocols/amqp", word="amqp"),
    "broker_node/protocols/http": _extension("tests/protocols/http", word="http_port"),
    "broker_node/protocols/jetstream": _extension(
        "tests/protocols/jetstream", "tests/protocols/kafka", word="jetstream"
    ),
    "broker_node/protocols/kafka": _extension("tests/protocols/kafka", word="kafka"),
    "broker_node/protocols/mqtt": _extension("tests/protocols/mqtt", word="mqtt"),
    "broker_node/registry": _extension(
        "tests/registry",
        "tests/routing",
        "tests/cards",
        word=r"discover|capability|\.agent\(",
        part=CORE,
    ),
    "meta_service": Folder(
        CORE,
        affects=("tests/meta", "tests/cluster", "tests/cli", "tests/deploy", *_MANUAL),
        word="cluster",
    ),
    "meta_service/api": EVERYTHING,
    "models": Folder(CORE, affects=("tests/registry",), word="multilingual"),
    "mq9": EVERYTHING,
    "mq9/a2a": Folder(ADAPTERS, affects=("tests/integrations", *_MANUAL), word="a2a"),
    "mq9/cli": _COMMAND_LINE,
    "mq9/client": Folder(
        CLIENT,
        affects=("tests/client", "tests/cli", "tests/integrations", "sdk/conformance", *_MANUAL),
        word=r"mq9\.(connect|client)",
        language="python",
    ),
    "mq9/integrations": Folder(
        ADAPTERS, affects=("tests/integrations", *_MANUAL), word="integrations"
    ),
    "proto": EVERYTHING,
    "sdk": Folder(SDKS, affects=("sdk/conformance", *_MANUAL)),
    "sdk/csharp": _client("csharp"),
    "sdk/go": _client("go"),
    "sdk/java": _client("java"),
    "sdk/js": _client("js"),
    "sdk/rust": _client("rust"),
    # Deployment, documents and tools
    ".ci": Folder(CORE, affects=("tests/checks",)),
    ".github": Folder(CORE, affects=("tests/checks",)),
    "ARCHITECTURE.md": _DOCUMENT,
    "CHANGELOG.md": _DOCUMENT,
    "CONTRIBUTING.md": _DOCUMENT,
    "README.md": _DOCUMENT,
    "SECURITY.md": _DOCUMENT,
    "bench": Folder(CORE, affects=("tests/bench",)),
    "deploy": _DEPLOYMENT,
    "docs": Folder(DEPLOYMENT, affects=(*_MANUAL, "tests/aged"), word="docs"),
    "helm": _DEPLOYMENT,
    "scripts": Folder(DEPLOYMENT, affects=("tests/docs",), word="scripts"),
    # Tests
    "sdk/conformance": Folder(SDKS),
    "tests/access": Folder(CORE),
    "tests/aged": Folder(DEPLOYMENT),
    "tests/base": Folder(CORE),
    "tests/bench": Folder(CORE),
    "tests/bounds": Folder(CORE),
    "tests/broker": Folder(CORE),
    "tests/cards": Folder(CORE),
    "tests/chaos": Folder(CORE),
    "tests/checks": Folder(CORE),
    "tests/cli": Folder(CLIENT),
    "tests/client": Folder(CLIENT),
    "tests/cluster": Folder(CORE),
    "tests/console": Folder(CORE),
    "tests/containers": Folder(DEPLOYMENT),
    "tests/deploy": Folder(DEPLOYMENT),
    "tests/docs": Folder(CLIENT),
    "tests/examples": Folder(CLIENT),
    "tests/features": Folder(PROTOCOLS),
    "tests/files": Folder(CORE),
    "tests/fuzz": Folder(CORE),
    "tests/integrations": Folder(ADAPTERS),
    "tests/interop": Folder(PROTOCOLS),
    "tests/mailbox": Folder(CORE),
    "tests/meta": Folder(CORE),
    "tests/mixed": Folder(CORE),
    "tests/nats": Folder(CORE),
    "tests/options": Folder(CORE),
    "tests/policy": Folder(CORE),
    "tests/protocols": Folder(PROTOCOLS),
    "tests/registry": Folder(CORE),
    "tests/releases": Folder(CORE),
    "tests/routing": Folder(CORE),
    "tests/storage": Folder(CORE),
    "tests/support": EVERYTHING,
    "tests/tidy": Folder(CORE),
    "tests/transcripts": Folder(CORE, word="transcripts"),
    "tests/v1": Folder(CORE),
    # Pages about another part
    "tests/docs/test_fresh_clone.py": Folder(DEPLOYMENT),
    "tests/docs/test_jetstream_page.py": Folder(PROTOCOLS),
    "tests/docs/test_newest_python.py": Folder(DEPLOYMENT),
    "tests/docs/test_operate_page.py": Folder(DEPLOYMENT),
    "tests/docs/test_platforms.py": Folder(DEPLOYMENT),
    "tests/docs/test_protocol_pages.py": Folder(CORE),
    "tests/docs/test_secrets_page.py": Folder(DEPLOYMENT),
    # Tests in other folders that need the client of another protocol
    **_tests_of(
        PROTOCOLS,
        "tests/bounds/test_protocols.py",
        "tests/cluster/test_delivery_pause.py::test_consumers_of_other_protocols_wait",
        "tests/cluster/test_without_storage_processes.py",
        "tests/mixed/test_checkers.py",
        "tests/mixed/test_runs.py",
    ),
    # Those that need a framework, or the SDK of A2A or MCP
    **_tests_of(
        ADAPTERS,
        "sdk/conformance/test_js_examples.py",
        "tests/access/test_gateways.py",
        "tests/broker/test_dual_stack.py::test_a2a_gateway_has_both_families",
        "tests/cards/test_signatures.py::test_canonical_json_is_that_of_the_official_sdk",
        "tests/cards/test_signatures.py::test_fields_are_those_of_the_official_definition",
        "tests/cards/test_signatures.py::test_official_sdk_and_mq9_verify_each_other",
        "tests/cli/test_nats_credentials.py::test_gateway_does_not_lend_its_key_to_callers",
        "tests/cli/test_nats_credentials.py::test_gateway_with_a_token_file_accepts_callers",
        "tests/client/test_question_schemas.py",
        "tests/docs/test_integration_pages.py",
        "tests/examples/test_examples.py",
        "tests/features/federation/test_agents.py",
        "tests/fuzz/test_expressions.py::test_every_expression_takes_linear_time",
        "tests/interop/test_langchain_tools.py",
        "tests/mixed/test_evicted_tasks.py",
    ),
    # Those that build the clients of other languages
    **_tests_of(
        SDKS,
        "tests/deploy/paths",
        "tests/examples/test_support_desk.py",
        "tests/features/federation/test_clients.py",
    ),
}


def enclosing(path: str) -> list[str]:
    """A path from the root of the repository, and its folders, from the inside to the outside."""
    names = path.split("/")
    return ["/".join(names[:count]) for count in range(len(names), 0, -1)]


@cache
def folder_of(path: str) -> Folder:
    return next((FOLDERS[name] for name in enclosing(path) if name in FOLDERS), EVERYTHING)


def part_of(test: str) -> str:
    """The part of a path, or of the id of a test."""
    function = test.partition("[")[0]
    if function in FOLDERS:
        return FOLDERS[function].part
    return folder_of(function.partition("::")[0]).part


def parts_in(path: str) -> set[str]:
    """The parts that can have a test in this file or folder."""
    inner = (row for name, row in FOLDERS.items() if name.startswith((f"{path}/", f"{path}::")))
    return {part_of(path), *(row.part for row in inner)}
