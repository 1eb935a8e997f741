"""The packages of the Python client keep their private attributes to themselves."""

import ast
from collections import defaultdict

import pytest

from tests.tidy.sources import Source, python

OF_NAMED_TUPLES = {"_replace", "_fields", "_asdict"}


def folder_of(source):
    return source.path.rpartition("/")[0]


def defined_names(source):
    for node in source.nodes:
        match node:
            case (
                ast.FunctionDef(name=name)
                | ast.AsyncFunctionDef(name=name)
                | ast.Name(id=name, ctx=ast.Store())
            ):
                yield name
            case ast.Attribute(value=ast.Name(id="self"), attr=name, ctx=ast.Store()):
                yield name


def foreign_uses(sources):
    """Uses of a private name that a package of the client defines, and the folder of its user does not. Subclasses count."""
    owners = defaultdict(set)
    for source in sources:
        for name in set(defined_names(source)) - OF_NAMED_TUPLES:
            owners[name].add(folder_of(source))
    for source in sources:
        for node in source.nodes:
            if (
                isinstance(node, ast.Attribute)
                and node.attr.startswith("_")
                and not node.attr.endswith("__")
            ):
                folders = owners[node.attr]
                if folder_of(source) not in folders and any(
                    each.startswith("mq9/client") for each in folders
                ):
                    yield f"{source.path}:{node.lineno} {node.attr}"


def test_private_attributes_stay_in_their_package():
    assert not list(foreign_uses(python("mq9")))


@pytest.mark.parametrize("use", ["client._socket", "client._socket = 1", "self._socket.close()"])
def test_foreign_use_is_found(use):
    texts = {"mq9/client/transport/link.py": "self._socket = 1", "mq9/client/agents/agent.py": use}
    sources = [Source(path, text, ast.parse(text)) for path, text in texts.items()]
    assert list(foreign_uses(sources)) == ["mq9/client/agents/agent.py:1 _socket"]
