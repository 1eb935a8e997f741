"""The C and the Python version of the inner loops, and input for comparing them."""

import importlib.util
import sys
from types import ModuleType

import pytest
from hypothesis import strategies as st

c_loops = pytest.importorskip(
    "broker_node.base._loops", reason="there was no C compiler when mq9 was installed"
)

HEADER = b"NATS/1.0\r\nmq9-msg-id: a\r\n\r\n"

REPLIES = st.sampled_from(
    (b"_INBOX.x.1", b"_INBOX.x.22", b"_INBOX.x.", b"_INBOX.x.1.2", b"_INBOX.x.*", b"b", b"")
)


def load_python_functions() -> ModuleType:
    """broker_node/base/loops.py as it is on a machine without a C compiler."""
    spec = importlib.util.find_spec("broker_node.base.loops")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, "broker_node.base._loops", None)
        spec.loader.exec_module(module)
    return module


python_loops = load_python_functions()
