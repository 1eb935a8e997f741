"""An old test is left out only if this checkout runs the same program."""

import pytest

from tests.releases.unchanged import is_unchanged

TEST = "tests/client/test_a.py"
CONFTEST = "tests/client/conftest.py"
HELPERS = "tests/client/helpers.py"
PROGRAM = "tests/client/program.py"
SERVER = "tests/support/server.py"
SDKS = "sdk/conformance/sdks.py"
FILES = {
    TEST: '''"""The docstring."""
from mq9.limits import SIZE_MAX
from tests.client.helpers import send
from tests.support.server import start

COUNT = 3

def test_sends(box):
    start("-m", "tests.client.program")
    assert send(box, COUNT) < SIZE_MAX

def test_other(): pass
''',
    CONFTEST: """
from sdk.conformance.sdks import EXCEPTIONS

def box(client): return client.create()
def client(): return connect()
def unused(): pass
def pytest_collection_modifyitems(items): leave_out(items, EXCEPTIONS)
""",
    HELPERS: "def send(box, count): return payload() * count\ndef payload(): return 1\n",
    PROGRAM: "def main(): return 0\n",
    SERVER: "def start(*words): return 0\n",
    SDKS: "EXCEPTIONS = {}\n",
}


def write(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    return root


def is_left_out(tmp_path, release, checkout):
    trees = write(tmp_path / "release", release), write(tmp_path / "checkout", checkout)
    return is_unchanged(*trees, TEST, "test_sends")


def edited(file, old, new):
    assert old in FILES[file]
    return FILES | {file: FILES[file].replace(old, new)}


@pytest.mark.parametrize(
    ("file", "old", "new"),
    [
        (TEST, "The docstring", "Another one"),
        (TEST, "COUNT = 3", "COUNT = (  # a comment\n3)"),
        (TEST, "mq9.limits", "mq9.common.limits"),
        (TEST, "test_other(): pass", "test_new(): fail()"),
        (CONFTEST, "unused(): pass", "unused(): fail()"),
        (SERVER, "return 0", "return 1"),
    ],
)
def test_same_program_is_left_out(tmp_path, file, old, new):
    assert is_left_out(tmp_path, FILES, edited(file, old, new))


@pytest.mark.parametrize(
    ("file", "old", "new"),
    [
        (TEST, "< SIZE_MAX", "<= SIZE_MAX"),
        (TEST, "test_sends", "test_renamed"),
        (TEST, "def test_sends", "@pytest.mark.long\ndef test_sends"),
        (TEST, "COUNT = 3", "COUNT = 4"),
        (TEST, "COUNT = 3", "COUNT = 3\npytestmark = pytest.mark.skip"),
        (TEST, "COUNT = 3", "COUNT = 3\ndef client(): return connect(edition='0.8')"),
        (TEST, "import SIZE_MAX", "import OTHER_MAX as SIZE_MAX"),
        (CONFTEST, "connect()", "connect(edition='0.8')"),
        (CONFTEST, "def unused", "@pytest.fixture(autouse=True)\ndef unused"),
        (HELPERS, "return 1", "return 2"),
        (PROGRAM, "return 0", "return 1"),
        (SDKS, "{}", "{'go': 'K4'}"),
    ],
)
def test_changed_program_runs(tmp_path, file, old, new):
    assert not is_left_out(tmp_path, FILES, edited(file, old, new))


def test_removed_file_runs(tmp_path):
    assert not is_left_out(tmp_path, FILES, {HELPERS: FILES[HELPERS]})


def test_program_that_reads_a_file_of_its_tree_runs(tmp_path):
    files = edited(HELPERS, "return 1", "return Path(__file__).with_name('data').read_text()")
    assert not is_left_out(tmp_path, files, files)
