"""Feeds bytes to the MQTT parser in pieces, for tests and for the fuzzer."""

from itertools import pairwise

from broker_node.protocols.mqtt.wire.codec import Parser
from broker_node.protocols.mqtt.wire.packets import Incoming, MqttError, Reason, UnfinishedPacket

BYTES_MAX = 20_000


def parse_in_pieces(data: bytes, cuts: list[int] | range = range(0)) -> list[Incoming | Reason]:
    """The packets, and the reason of the error after them."""
    parser = Parser(BYTES_MAX)
    found: list[Incoming | Reason] = []
    try:
        for start, end in pairwise([0, *sorted(cuts), None]):
            parser.feed(data[start:end])
            found.extend(
                each
                for each in iter(parser.next_packet, None)
                if not isinstance(each, UnfinishedPacket)
            )
    except MqttError as failure:
        found.append(failure.reason)
    return found
