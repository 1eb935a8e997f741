"""Recognizes the bindings that release 0.11 or an earlier one has stored with narrow numbers.

Their arguments have each fraction in single precision, and each integer of an array or a table in
its smallest width. So their texts (matching.py) differ from those of the same arguments today.
"""

import struct
from typing import Any

from pamqp import decode

from broker_node.protocols.amqp.routing.matching import NESTED
from broker_node.protocols.amqp.routing.model import Texts


def is_narrow_form(stored: Texts, arguments: Texts) -> bool:
    """Whether such a release would have stored `arguments` as `stored`."""
    try:
        narrowed: object = _in_single_precision(_values(arguments))
    except OverflowError:  # That release could not store this number.
        return False
    return repr(_values(stored)) == repr(narrowed)  # For `==`, True is 1.


def _values(texts: Texts) -> dict[str, Any]:
    return {name: _value(text) for name, text in texts}


def _value(text: str) -> Any:
    if text.startswith(NESTED):
        return decode.embedded_value(text.encode("latin-1"))[1]
    is_fraction = text.startswith("N") and not text[1:].lstrip("-").isdigit()
    return float(text[1:]) if is_fraction else text


def _in_single_precision(value: Any) -> Any:
    match value:
        case float():
            return struct.unpack(">f", struct.pack(">f", value))[0]
        case list():
            return [_in_single_precision(each) for each in value]
        case dict():
            return {name: _in_single_precision(each) for name, each in value.items()}
    return value
