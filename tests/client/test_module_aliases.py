"""Programs of earlier releases import modules by the paths that they had then."""

import pickle
import subprocess
import sys
from importlib import import_module

import pytest

import mq9
from mq9.module_aliases import ALIASES


def test_alias_is_the_same_module():
    for alias, name in ALIASES.items():
        assert import_module(alias) is import_module(name)
        assert import_module(alias).__spec__.name == name


def test_each_form_of_import_in_a_new_process():
    program = """
from mq9.client.task import TaskFailed
import mq9.client.wire as wire
from mq9.client import consumer
import mq9
assert TaskFailed is mq9.TaskFailed and consumer.Consumer is mq9.Consumer
assert mq9.client.message.Message is wire.Message is mq9.Message
"""
    subprocess.run([sys.executable, "-c", program], check=True)


def test_pickle_of_an_earlier_release():
    assert pickle.loads(b"cmq9.client.live_output\nPart\n(Vpart\nVtext\ntR.") == mq9.Part(  # noqa: S301  # a constant
        "part", "text"
    )


def test_unknown_module_is_missing():
    with pytest.raises(ModuleNotFoundError):
        import_module("mq9.client.nonsense")
    assert not hasattr(mq9.client, "nonsense")
