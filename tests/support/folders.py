"""The one table of folders: which tests a change in each one can affect.

A path belongs to the longest name in the table that it begins with. A change outside the table, such as one of the Makefile,
affects all tests. changes.py adds the tests that import a changed file, or contain its name.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache
from typing import Final


@dataclass(frozen=True, kw_only=True)
class Folder:
    # folders and files of tests; a folder of tests also affects itself
    affects: tuple[str, ...] = ()
    # A regular expression. A change also affects each file of tests that has a match, in any case.
    word: str = ""
    # of the conformance suite, it affects only the tests for this language, and those for none
    language: str = ""


EVERYTHING: Final = Folder(affects=("tests", "sdk/conformance"))
_TESTS: Final = Folder()
_MANUAL: Final = ("tests/docs", "tests/examples")
_DOCUMENT: Final = Folder(affects=_MANUAL)
_DEPLOYMENT: Final = Folder(affects=("tests/deploy",), word="tests.deploy")
# These tests try all protocols and features, and need not name them.
_ALL_WAYS: Final = (
    "tests/access",
    "tests/bounds",
    "tests/mixed",
    "tests/options",
    "tests/policy",
    "tests/protocols/test_each_to_each.py",
)


def _extension(*tests: str, word: str) -> Folder:
    return Folder(affects=(*tests, *_ALL_WAYS, *_MANUAL), word=word)


def _client(language: str) -> Folder:
    return Folder(affects=("sdk/conformance",), word="sdk.conformance", language=language)


FOLDERS: Final[dict[str, Folder]] = {
    # The product
    "broker_node": EVERYTHING,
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
        "tests/registry", "tests/routing", "tests/cards", word=r"discover|capability|\.agent\("
    ),
    "meta_service": Folder(
        affects=("tests/meta", "tests/cluster", "tests/cli", "tests/deploy", *_MANUAL),
        word="cluster",
    ),
    "models": Folder(affects=("tests/registry",), word="multilingual"),
    "mq9": EVERYTHING,
    "mq9/cli": Folder(affects=("tests/cli", "tests/deploy", *_MANUAL), word=r"\bcli\b"),
    "mq9/client": Folder(
        affects=("tests/client", "tests/cli", "tests/integrations", "sdk/conformance", *_MANUAL),
        word=r"mq9\.(connect|client)",
        language="python",
    ),
    "mq9/integrations": Folder(affects=("tests/integrations", *_MANUAL), word="integrations"),
    "proto": EVERYTHING,
    "sdk": Folder(affects=("sdk/conformance", *_MANUAL)),
    "sdk/csharp": _client("csharp"),
    "sdk/go": _client("go"),
    "sdk/java": _client("java"),
    "sdk/js": _client("js"),
    "sdk/rust": _client("rust"),
    # Deployment, documents and tools
    ".ci": Folder(affects=("tests/checks",)),
    "ARCHITECTURE.md": _DOCUMENT,
    "CHANGELOG.md": _DOCUMENT,
    "CONTRIBUTING.md": _DOCUMENT,
    "README.md": _DOCUMENT,
    "SECURITY.md": _DOCUMENT,
    "bench": Folder(affects=("tests/bench",)),
    "deploy": _DEPLOYMENT,
    "docs": Folder(affects=(*_MANUAL, "tests/aged"), word="docs"),
    "helm": _DEPLOYMENT,
    "scripts": Folder(affects=("tests/docs",), word="scripts"),
    # Tests
    "sdk/conformance": _TESTS,
    "tests/access": _TESTS,
    "tests/aged": _TESTS,
    "tests/base": _TESTS,
    "tests/bench": _TESTS,
    "tests/bounds": _TESTS,
    "tests/broker": _TESTS,
    "tests/cards": _TESTS,
    "tests/chaos": _TESTS,
    "tests/checks": _TESTS,
    "tests/cli": _TESTS,
    "tests/client": _TESTS,
    "tests/cluster": _TESTS,
    "tests/containers": _TESTS,
    "tests/deploy": _TESTS,
    "tests/docs": _TESTS,
    "tests/editions": _TESTS,
    "tests/examples": _TESTS,
    "tests/features": _TESTS,
    "tests/files": _TESTS,
    "tests/fuzz": _TESTS,
    "tests/integrations": _TESTS,
    "tests/interop": _TESTS,
    "tests/mailbox": _TESTS,
    "tests/meta": _TESTS,
    "tests/mixed": _TESTS,
    "tests/nats": _TESTS,
    "tests/options": _TESTS,
    "tests/policy": _TESTS,
    "tests/protocols": _TESTS,
    "tests/registry": _TESTS,
    "tests/releases": _TESTS,
    "tests/routing": _TESTS,
    "tests/storage": _TESTS,
    "tests/support": EVERYTHING,
    "tests/tidy": _TESTS,
    "tests/transcripts": Folder(word="transcripts"),
    "tests/v1": _TESTS,
}


def enclosing(path: str) -> list[str]:
    """A path from the root of the repository, and its folders, from the inside to the outside."""
    parts = path.split("/")
    return ["/".join(parts[:count]) for count in range(len(parts), 0, -1)]


@cache
def folder_of(path: str) -> Folder:
    return next((FOLDERS[name] for name in enclosing(path) if name in FOLDERS), EVERYTHING)
