"""Finds the bindings of one exchange that match a message.

All types of exchanges keep their bindings in a trie, whose edges are the words of the keys:

    topic     has a word for each part between dots; `*` matches one word, and `#` any number
    direct    has the whole key as one word
    fanout    has no words, so all bindings are at the root, and match each key
    headers   has no words either, and compares each binding's arguments with the headers

Arguments and headers are compared as `Texts`. Each text begins with its type: `S` for a string, `N`
for a number, and otherwise the letter of AMQP. Bindings are stored in this form.
"""

import struct
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, Final

from pamqp import decode, encode

from broker_node.core import holds
from broker_node.protocols.amqp.routing.model import Binding, Declared, Texts, refused
from broker_node.protocols.amqp.wire.properties import (
    LENGTH_BYTES,
    NUMBER_TYPES,
    TEXT_TYPES,
    VALUE_HEADER_BYTES,
    read_table,
)
from mq9.common.base.shares import Shares
from mq9.common.config.limits import AMQP_BINDINGS_MAX, AMQP_MATCH_STEPS_MAX
from mq9.errors import error

# The values of x-match. Only those with "-with-x" compare the arguments that begin with "x-".
_MODES: Final = ("Sall", "Sany", "Sall-with-x", "Sany-with-x")
_DEFAULT_MODE: Final = "Sall"
NESTED: Final = ("A", "F")  # the texts of arrays and tables
_ANY_VALUE: Final = "V"  # An argument of the type void only demands that the header exists.


def texts_of_table(table: bytes) -> Texts:
    """Return the entries of an AMQP table as sorted pairs of texts.

    Equal numbers give equal texts in any width, unless they are inside an array or a table.
    """
    entries = read_table(table).items()
    return tuple(sorted((name.decode("latin-1"), _text_of(value)) for name, value in entries))


def _text_of(value: bytes) -> str:
    if value[0] in TEXT_TYPES:
        return "S" + value[VALUE_HEADER_BYTES:].decode("latin-1")
    if value[0] in NUMBER_TYPES:
        number: Any = decode.embedded_value(value)[1]
        return f"N{int(number) if float(number).is_integer() else number}"
    return value.decode("latin-1")


def texts_of_arguments(arguments: Mapping[str, Any]) -> Texts:
    """Return the arguments of a binding as sorted pairs of texts. Raises AmqpError."""
    try:
        return texts_of_table(encode.field_table(dict(arguments))[LENGTH_BYTES:])
    except TypeError, ValueError:
        raise refused("an argument of the binding has a value that mq9 cannot compare") from None


def check_mode(arguments: Texts) -> None:
    """Raise an AmqpError unless a headers exchange understands these arguments."""
    if dict(arguments).get("x-match", _DEFAULT_MODE) not in _MODES:
        raise refused("invalid x-match: it must be all, any, all-with-x or any-with-x")


def _has_headers(arguments: Texts, headers: Mapping[str, str]) -> bool:
    """Whether the headers of a message match the arguments of a binding."""
    mode = dict(arguments).get("x-match", _DEFAULT_MODE)
    compares_x = mode.endswith("-x")
    wanted = (
        (name, value)
        for name, value in arguments
        if name != "x-match" and (compares_x or not name.startswith("x-"))
    )
    found = (name in headers and _accepts(value, headers[name]) for name, value in wanted)
    return any(found) if mode.startswith("Sany") else all(found)


def _accepts(argument: str, header: str) -> bool:
    if argument in (header, _ANY_VALUE):
        return True
    is_nested = argument.startswith(NESTED) and header.startswith(NESTED)
    # A number has 2 to 9 bytes, so a longer header differs. It would be slow to decode.
    can_be_equal = is_nested and len(header) <= 5 * len(argument)
    return can_be_equal and argument == _header_in_one_width(header)


def _in_one_width(text: str) -> str:
    """Encode an array or a table again, because libraries choose the widths of its numbers."""
    try:
        value = decode.embedded_value(text.encode("latin-1"))[1]
        return encode.encode_table_value(value).decode("latin-1")
    except TypeError, ValueError, ArithmeticError, OSError, struct.error:
        return text  # A malformed value equals only itself.


# Each binding of an exchange asks for the same header.
_header_in_one_width: Final = lru_cache(maxsize=32)(_in_one_width)


@dataclass(slots=True, eq=False)
class _Node:
    """A node of the trie. `bindings` has those whose keys end here, with the texts to compare."""

    word: str = ""
    children: dict[str, _Node] = field(default_factory=dict)
    bindings: dict[Binding, Texts] = field(default_factory=dict)

    def reached(self) -> Iterator[_Node]:
        """Yield this node and the chain of `#` nodes below it, because `#` can match no word."""
        node: _Node | None = self
        while node is not None:
            yield node
            node = node.children.get("#")


@holds(for_requests="changing")
class Bindings:
    """The bindings of one exchange.

    Each binding is in `by_queue` and in one node, and counts in `shares`. `by_queue` has no empty
    entry, and each node except the root has a binding or a child.
    """

    def __init__(self, declared: Declared) -> None:
        self.declared = declared
        self.by_queue: dict[bytes, dict[str, Binding]] = {}  # and then by `Binding.name`
        self.shares = Shares(AMQP_BINDINGS_MAX)
        self.changing: set[bytes] = set()  # queues with rows that are not durable
        self.loaded_id: int | None = 0  # the id of the last loaded row; None: all are loaded
        self.steps = 0  # the work of `match`, until its caller resets it
        self._root = _Node()

    def _words(self, key: str) -> list[str]:
        kind = self.declared.get("type")
        if kind == "direct":
            return [f"={key}"]  # With the prefix, the keys `*` and `#` are no wildcards.
        if kind == "topic" and key:
            return key.split(".")
        return []

    def _path(self, key: str) -> list[_Node]:
        """Return the nodes from the root to the end of a key, and create the missing ones."""
        path = [self._root]
        for word in self._words(key):
            path.append(path[-1].children.setdefault(word, _Node(word)))
        return path

    def add(self, binding: Binding) -> None:
        self.by_queue.setdefault(binding.queue, {})[binding.name] = binding
        self._path(binding.key)[-1].bindings[binding] = tuple(
            (name, _in_one_width(text) if text.startswith(NESTED) else text)
            for name, text in binding.arguments
        )
        self.shares.add(binding.account)

    def remove(self, binding: Binding) -> None:
        path = self._path(binding.key)
        node = path.pop()
        del node.bindings[binding]
        del self.by_queue[binding.queue][binding.name]
        if not self.by_queue[binding.queue]:
            del self.by_queue[binding.queue]
        for parent in reversed(path):
            if node.bindings or node.children:
                break
            del parent.children[node.word]
            node = parent
        self.shares.add(binding.account, -1)

    def match(self, keys: Iterable[str], headers: Texts) -> list[Binding]:
        """Return the bindings that match a message. Only a headers exchange reads `headers`."""
        if self.declared.get("type") != "headers":
            return [binding for key in keys for binding in self._match_key(key)]
        by_name = dict(headers)
        self.steps += sum(1 + len(each.arguments) for each in self._root.bindings)
        return [each for each, texts in self._root.bindings.items() if _has_headers(texts, by_name)]

    def _match_key(self, key: str) -> list[Binding]:
        """Walk the trie, keeping all nodes whose patterns match the words so far."""
        nodes = dict.fromkeys(self._root.reached())
        steps_max = self.steps + AMQP_MATCH_STEPS_MAX
        for word in self._words(key):
            reached = [node for node in nodes if node.word == "#"]  # `#` takes this word too.
            for node in nodes:
                for pattern in (word, "*"):
                    if child := node.children.get(pattern):
                        reached += child.reached()
            nodes = dict.fromkeys(reached)
            self.steps += len(reached)
            if self.steps > steps_max:
                raise error("LIMIT_EXCEEDED", reason="wildcards in the bindings of the exchange")
        found = [binding for node in nodes for binding in node.bindings]
        self.steps += len(found)
        return found
