"""Numbers in the arguments of bindings, also as release 0.11 has stored them."""

import struct

import pytest
from pamqp.commands import Exchange, Queue

from broker_node.base.coroutines import spawn
from broker_node.protocols.amqp.routing.matching import Bindings, texts_of_arguments, texts_of_table
from broker_node.protocols.amqp.routing.model import Binding, Declared


def test_fraction_of_a_binding_equals_that_of_a_header():
    header = b"\x01nd" + struct.pack(">d", 0.1)
    assert texts_of_arguments({"n": 0.1}) == texts_of_table(header)


NARROW, WIDE = "A\0\0\0\x02b\x01", "A\0\0\0\x05I\0\0\0\x01"  # both are [1]


@pytest.mark.parametrize("argument", [NARROW, WIDE], ids=["stored", "new"])
def test_numbers_in_an_array_match_in_any_width(argument):
    bindings = Bindings(Declared(options={"type": "headers"}))
    bindings.add(Binding(b"q", arguments=(("n", argument),)))
    headers = [NARROW, WIDE, "A\0\0\0\x02b\x02", "A\0\0\0\x02?\x01", "A\0\0\0\x09I"]
    matches = [bool(bindings.match([""], (("n", each),))) for each in headers]
    assert matches == [True, True, False, False, False]


@pytest.mark.parametrize(
    ("stored", "value", "other"),
    [("N0.10000000149011612", 0.1, 0.2), (NARROW, [1], [True]), ("N7", 7, 1e300)],
    ids=["fraction", "array", "integer"],
)
def test_stored_binding_can_be_unbound(one, stored, value, other):
    one.exchange("h", "headers")
    one.declare("q")
    binding = {"exchange": "h", "keys": [""], "arguments": (("n", stored),)}
    one.call(spawn, one.routing._call("BIND", b"q", object, "q", **binding))

    def is_bound_after_unbinding(number):
        one.run(Queue.Unbind, queue="q", exchange="h", routing_key="", arguments={"n": number})
        return one.run(Exchange.Delete, exchange="h", if_unused=True) == 406

    assert is_bound_after_unbinding(other)
    assert not is_bound_after_unbinding(value)
