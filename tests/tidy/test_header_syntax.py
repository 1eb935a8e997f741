"""Only mq9/protocol knows the syntax of the mq9 headers. Other modules use the functions of mq9/protocol/headers.py."""

import ast
from collections.abc import Iterator

import pytest

from tests.tidy.sources import CODE, python


def _names_own_header(pattern: ast.expr, constants: dict[str, ast.expr]) -> bool:
    """Also through the constants of its module, from which a pattern can be joined."""
    for node in ast.walk(pattern):
        if isinstance(node, ast.Constant) and "mq9-" in repr(node.value).lower():
            return True
        if isinstance(node, ast.Name) and node.id in constants:
            others = {name: value for name, value in constants.items() if name != node.id}
            if _names_own_header(constants[node.id], others):
                return True
    return False


def _patterns(tree: ast.Module) -> Iterator[int]:
    """The lines that pass a pattern with `mq9-` to a function of `re`."""
    constants = {
        ast.unparse(node.target if isinstance(node, ast.AnnAssign) else node.targets[0]): node.value
        for node in tree.body
        if isinstance(node, ast.Assign | ast.AnnAssign) and node.value is not None
    }
    for node in ast.walk(tree):
        match node:
            case ast.Call(func=ast.Attribute(value=ast.Name(id="re")), args=[pattern, *_]):
                if _names_own_header(pattern, constants):
                    yield node.lineno


def test_no_other_module_has_a_pattern_for_mq9_headers() -> None:
    others = [
        source
        for source in python(*CODE)
        if not source.path.startswith("mq9/protocol/") and "mq9-" in source.text.lower()
    ]
    assert [f"{source.path}:{line}" for source in others for line in _patterns(source.tree)] == []


@pytest.mark.parametrize(
    ("text", "lines"),
    [
        ('re.search(rb"\\r\\nMQ9-tags:", block)', [1]),
        ('NAMES = ("mq9-key",)\nre.compile("|".join(NAMES))', [2]),
        ('re.search(rb"Nats-TTL", b"mq9-key")', []),
    ],
)
def test_patterns_are_found(text: str, lines: list[int]) -> None:
    assert list(_patterns(ast.parse(text))) == lines
