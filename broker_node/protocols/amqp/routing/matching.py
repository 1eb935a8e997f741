"""Which bindings of one exchange match a message."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from pamqp import decode, encode

from broker_node.core import holds
from broker_node.protocols.amqp.routing.model import Binding, Declared, Texts, refused
from broker_node.protocols.amqp.wire.properties import read_table
from mq9.errors import error
from mq9.limits import AMQP_BINDINGS_MAX, AMQP_MATCH_STEPS_MAX
from mq9.shares import Shares

_MODES: Final = tuple(f"S{each}" for each in ("all", "any", "all-with-x", "any-with-x"))
_ANY_VALUE: Final = "V"


def texts_of_table(table: bytes) -> Texts:
    """Return the entries of an AMQP table as sorted pairs of texts.

    Equal values give equal texts, even if they are numbers of different widths.
    """
    return tuple(
        sorted(
            (name.decode("latin-1"), _text_of(value)) for name, value in read_table(table).items()
        )
    )


def _text_of(value: bytes) -> str:
    if value[0] in b"Sx":
        return "S" + value[5:].decode("latin-1")
    if value[0] in b"bBsuIilLfd":
        number: Any = decode.embedded_value(value)[1]
        return f"N{int(number) if float(number).is_integer() else number}"
    return value.decode("latin-1")


def texts_of_arguments(arguments: Mapping[str, Any]) -> Texts:
    """Return the arguments of a binding as sorted pairs of texts. Raises AmqpError."""
    try:
        return texts_of_table(encode.field_table(dict(arguments))[4:])
    except (TypeError, ValueError):
        raise refused("an argument of the binding has a value that mq9 cannot compare") from None


def check_mode(arguments: Texts) -> None:
    """Raise an AmqpError unless a headers exchange understands these arguments."""
    if dict(arguments).get("x-match", _MODES[0]) not in _MODES:
        raise refused("invalid x-match: it must be all, any, all-with-x or any-with-x")


def _has_headers(arguments: Texts, headers: Mapping[str, str]) -> bool:
    mode = dict(arguments).get("x-match", _MODES[0])
    wanted = (
        each
        for each in arguments
        if each[0] != "x-match" and (mode.endswith("-x") or not each[0].startswith("x-"))
    )
    found = (name in headers and value in (headers[name], _ANY_VALUE) for name, value in wanted)
    return any(found) if mode.startswith("Sany") else all(found)


@dataclass(slots=True, eq=False)
class _Node:
    """The patterns that begin with the same words."""

    word: str = ""
    children: dict[str, _Node] = field(default_factory=dict)
    bindings: dict[Binding, None] = field(default_factory=dict)

    def reached(self) -> Iterator[_Node]:
        """Yield this node and the chain of `#` nodes below it, because `#` can match no word."""
        node: _Node | None = self
        while node is not None:
            yield node
            node = node.children.get("#")


@holds(for_requests="changing")
class Bindings:
    """The bindings of one exchange."""

    def __init__(self, declared: Declared) -> None:
        self.declared = declared
        self.by_queue: dict[bytes, dict[str, Binding]] = {}
        self.shares = Shares(AMQP_BINDINGS_MAX)
        self.changing: set[bytes] = set()  # queues with rows that are not durable
        self.loaded_id: int | None = 0  # it has the rows up to this one; None: all
        self.steps = 0  # the work of `match`, until its caller resets it
        self._root = _Node()

    def _words(self, key: str) -> list[str]:
        kind = self.declared.get("type")
        return (
            [f"={key}"] if kind == "direct" else key.split(".") if kind == "topic" and key else []
        )

    def _path(self, key: str) -> list[_Node]:
        path = [self._root]
        for word in self._words(key):
            path.append(path[-1].children.setdefault(word, _Node(word)))
        return path

    def add(self, binding: Binding) -> None:
        self.by_queue.setdefault(binding.queue, {})[binding.name] = binding
        self._path(binding.key)[-1].bindings[binding] = None
        self.shares.add(binding.account)

    def remove(self, binding: Binding) -> None:
        path = self._path(binding.key)
        del path[-1].bindings[binding], self.by_queue[binding.queue][binding.name]
        if not self.by_queue[binding.queue]:
            del self.by_queue[binding.queue]
        while not ((node := path.pop()).bindings or node.children) and path:
            del path[-1].children[node.word]
        self.shares.add(binding.account, -1)

    def match(self, keys: Iterable[str], headers: Texts) -> list[Binding]:
        """Return the bindings that match a message. Only a headers exchange reads `headers`."""
        if self.declared.get("type") != "headers":
            return [binding for key in keys for binding in self._match_key(key)]
        by_name = dict(headers)
        self.steps += sum(1 + len(each.arguments) for each in self._root.bindings)
        return [each for each in self._root.bindings if _has_headers(each.arguments, by_name)]

    def _match_key(self, key: str) -> list[Binding]:
        nodes, steps_max = dict.fromkeys(self._root.reached()), self.steps + AMQP_MATCH_STEPS_MAX
        for word in self._words(key):
            reached = [node for node in nodes if node.word == "#"]
            children = (node.children.get(each) for node in nodes for each in (word, "*"))
            reached += [node for child in children if child for node in child.reached()]
            nodes = dict.fromkeys(reached)
            self.steps += len(reached)
            if self.steps > steps_max:
                raise error("LIMIT_EXCEEDED", reason="wildcards in the bindings of the exchange")
        found = [binding for node in nodes for binding in node.bindings]
        self.steps += len(found)
        return found
