"""Programs of earlier releases import modules by the paths that they had then."""

import os
import pickle
import subprocess
import sys
import sysconfig
from importlib import import_module

import pytest

import mq9
from mq9.common.base.module_aliases import ALIASES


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


def test_modules_of_the_package_and_of_the_command_line():
    program = """
import mq9
assert mq9.tracing.process_span.__module__ == "mq9.common.process.tracing"
from mq9 import limits
from mq9.settings import Settings
from mq9.cli import exits
import mq9.cli.output as output
assert limits is mq9.common.config.limits and output is mq9.cli.common.output
"""
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.slow
def test_earlier_path_runs_as_a_program():
    """The entry point of an image of 0.9, which a user may have copied, starts this module."""
    command = [sys.executable, "-m", "mq9.cli.container", "version"]
    environment = {**os.environ, "PATH": sysconfig.get_path("scripts")}
    assert mq9.__version__ in subprocess.check_output(command, env=environment, text=True)


def test_logger_keeps_its_name():
    assert import_module("mq9.cache_file").log.name == "mq9.cache_file"


def test_pickle_of_an_earlier_release():
    assert pickle.loads(b"cmq9.client.live_output\nPart\n(Vpart\nVtext\ntR.") == mq9.Part(  # noqa: S301  # a constant
        "part", "text"
    )


def test_unknown_module_is_missing():
    with pytest.raises(ModuleNotFoundError):
        import_module("mq9.client.nonsense")
    assert not hasattr(mq9.client, "nonsense")
