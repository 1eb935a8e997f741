"""YAML as people write it for agents, with the types of JSON.

Most values are texts, so only `true`, `false`, `null` and whole numbers have another type. YAML 1.1
would read the version 1.10 as 1.1, the name `no` as false, and 12:30 as 750.
"""

import re
from typing import Any, Final, NamedTuple

import yaml
from yaml.nodes import MappingNode, Node, ScalarNode, SequenceNode

# PyYAML ends a line at these characters, as YAML 1.1 did. In YAML 1.2 and for editors, they are
# characters inside a line.
_NO_LINE_ENDS: Final = {0x85: "\U0010fff0", 0x2028: "\U0010fff1", 0x2029: "\U0010fff2"}
_RESTORED: Final = {ord(char): code for code, char in _NO_LINE_ENDS.items()}

# of a document after its aliases are replaced: a few lines can describe a huge one
CHARS_MAX: Final = 16 * 1024 * 1024


class Document(NamedTuple):
    """One document of a file.

    `repeated`: the lines and the names of keys that an object has twice. The first one counts.
    """

    value: Any
    repeated: list[tuple[int, str]]


class _Loader(yaml.SafeLoader):
    yaml_implicit_resolvers: dict[str | None, list[tuple[str, re.Pattern[str]]]] = {}  # noqa: RUF012  # set below
    yaml_constructors = {  # noqa: RUF012  # those of the types of JSON; None: the error for all others
        tag: yaml.SafeLoader.yaml_constructors[tag]
        for tag in (
            None,
            *(f"tag:yaml.org,2002:{name}" for name in ("bool", "int", "map", "null", "seq", "str")),
        )
    }

    def construct_scalar(self, node: ScalarNode | MappingNode) -> str:
        return str(super().construct_scalar(node)).translate(_RESTORED)

    def scan_flow_scalar(self, style: str) -> Any:
        try:
            return super().scan_flow_scalar(style)
        except ValueError:  # PyYAML passes any number to `chr`
            raise ValueError(
                f"line {self.line + 1}: the number after \\U is no character"
            ) from None


_BOOL: Final = re.compile(r"(?:true|True|TRUE|false|False|FALSE)\Z")
_NULL: Final = re.compile(r"(?:~|null|Null|NULL|)\Z")
_INT: Final = re.compile(r"(?:0|-?[1-9][0-9]{0,17})\Z")
_MERGE: Final = re.compile(r"<<\Z")
_Loader.add_implicit_resolver("tag:yaml.org,2002:bool", _BOOL, list("tTfF"))
_Loader.add_implicit_resolver("tag:yaml.org,2002:null", _NULL, ["~", "n", "N", ""])
_Loader.add_implicit_resolver("tag:yaml.org,2002:int", _INT, list("-0123456789"))
_Loader.add_implicit_resolver("tag:yaml.org,2002:merge", _MERGE, ["<"])


def parse(text: str) -> list[Document]:
    """All documents of a file. Raises ValueError with the reason and the line."""
    documents = []
    try:
        loader = _Loader(text.translate(_NO_LINE_ENDS))
        while loader.check_node():
            node = loader.get_node()
            repeated: list[tuple[int, str]] = []
            if _check(node, {}, repeated) > CHARS_MAX:
                raise ValueError("its aliases repeat too much text")
            documents.append(Document(loader.construct_document(node), repeated))
    except yaml.MarkedYAMLError as failure:
        mark = failure.problem_mark
        raise ValueError(f"line {mark.line + 1 if mark else 1}: {failure.problem}") from None
    except yaml.YAMLError as failure:
        raise ValueError(" ".join(str(failure).split())) from None
    except IndexError, KeyError:
        raise ValueError("the tag of a value does not fit the value") from None
    except RecursionError:
        raise ValueError("it has too many levels") from None
    return documents


def _check(node: Node | None, sizes: dict[int, int], repeated: list[tuple[int, str]]) -> int:
    """The number of characters that this part has without aliases. Removes repeated keys."""
    if id(node) in sizes:
        return sizes[id(node)]
    sizes[id(node)] = CHARS_MAX + 1  # for an alias that contains itself
    size = 1
    if isinstance(node, ScalarNode):
        size += len(node.value)
    elif isinstance(node, SequenceNode):
        size += sum(_check(item, sizes, repeated) for item in node.value)
    elif isinstance(node, MappingNode):
        keys: set[str] = set()
        pairs = []
        for key, value in node.value:
            if isinstance(key, ScalarNode) and key.value != "<<":
                if key.value in keys:
                    repeated.append((key.start_mark.line + 1, key.value))
                    continue
                keys.add(key.value)
            pairs.append((key, value))
            size += _check(key, sizes, repeated) + _check(value, sizes, repeated)
        node.value = pairs
    sizes[id(node)] = size
    return size
