"""A missing toolchain or an unreachable registry skips the tests of a client. All other problems are
failures."""

import shutil
from pathlib import Path

import pytest

from tests.interop.programs import HERE, PROGRAMS, Program, prepare

pytestmark = pytest.mark.interop

NO_NETWORK = [
    "npm error code ENOTFOUND\nnpm error network request to https://packages.example/nats failed",
    "npm error code ECONNREFUSED\nnpm error FetchError: request to http://127.0.0.1:1/nats failed",
    "go: github.com/nats-io/nats.go@v1.37.0: Get https://packages.example: dial tcp: lookup packages.example: no such host",
    "go: dial tcp 127.0.0.1:1: connect: connection refused",
    "go: dial tcp 10.0.0.1:443: i/o timeout",
    "[ERROR] Could not transfer artifact io.nats:jnats: packages.example: Name or service not known",
    "[ERROR] Connect to packages.example:443 failed: Connection refused",
    "error: failed to download: [6] Could not resolve hostname (Could not resolve host: packages.example)",
    "error: [28] Timeout was reached (Connection timed out after 30000 milliseconds)",
    "npm error code E503\nnpm error 503 Service Unavailable - GET https://packages.example/nats",
]
OTHER_ERRORS = [
    "npm error code EUSAGE\nnpm error `npm ci` can only install packages when package.json and package-lock.json are in sync",
    "npm error code EINTEGRITY\nnpm error sha512-x integrity checksum failed",
    "npm error code E404\nnpm error 404 Not Found - GET https://packages.example/nats",
    "verifying github.com/nats-io/nats.go@v1.37.0: checksum mismatch",
    "[ERROR] Could not find artifact io.nats:jnats:jar:0.0.0 in central",
    "error: the lock file Cargo.lock needs to be updated but --locked was passed to prevent this",
]


@pytest.fixture(autouse=True)
def own_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A temporary directory for the builds of one test."""
    monkeypatch.setenv("MQ9_INTEROP_CACHE", str(tmp_path / "cache"))
    return tmp_path / "cache"


def failing(tmp_path: Path, output: str, *, builds: bool = False) -> Program:
    """A program whose fetch step (or build step, with `builds`) prints `output` and fails."""
    (tmp_path / "folder").mkdir()
    (tmp_path / "folder" / "output").write_text(output)
    step = (("sh", "-c", "cat output >&2; exit 1"),)
    return Program("a client", "folder", ("sh",), () if builds else step, step, root=tmp_path)


@pytest.mark.parametrize("output", NO_NETWORK)
def test_unreachable_registry_skips_the_test(tmp_path: Path, output: str) -> None:
    with pytest.raises(pytest.skip.Exception, match="the registry for a client is not reachable"):
        prepare(failing(tmp_path, output))


@pytest.mark.skipif(shutil.which("cargo") is None, reason="cargo is not installed")
def test_cargo_gets_earlier_dependencies_but_not_our_crate(tmp_path: Path) -> None:
    (tmp_path / "folder").mkdir()
    script = "mkdir -p ../target/debug/build; cd ../target/debug/build; ls >{build}/found; mkdir -p ring mq9"
    program = Program(
        "a client",
        "folder",
        ("cargo",),
        build=(("sh", "-c", script),),
        command=("{build}/found",),
        root=tmp_path,
    )
    for version, expected in enumerate(("", "ring\n")):
        (tmp_path / "folder" / "lib.rs").write_text(str(version))
        assert Path(prepare(program)[0]).read_text() == expected


def test_fetching_is_repeated(tmp_path: Path) -> None:
    """A registry that fails for a moment does not skip the tests."""
    (tmp_path / "folder").mkdir()
    step = (
        "sh",
        "-c",
        f"if mkdir {tmp_path}/failed 2>/dev/null; then echo {NO_NETWORK[3]!r}; exit 1; fi",
    )
    assert prepare(
        Program("a client", "folder", ("sh",), (step,), command=("run",), root=tmp_path)
    ) == ["run"]


@pytest.mark.parametrize("output", OTHER_ERRORS)
def test_other_fetch_errors_are_failures(tmp_path: Path, output: str) -> None:
    with pytest.raises(pytest.fail.Exception, match="a client cannot be fetched"):
        prepare(failing(tmp_path, output))


@pytest.mark.parametrize("output", ["suite.c:1: error: expected ';'", NO_NETWORK[0]])
def test_build_error_is_a_failure(tmp_path: Path, output: str) -> None:
    with pytest.raises(pytest.fail.Exception, match="a client does not build"):
        prepare(failing(tmp_path, output, builds=True))


def test_missing_tool_skips_the_test() -> None:
    with pytest.raises(pytest.skip.Exception, match="mq9-no-such-tool not installed"):
        prepare(Program("a client", "folder", ("sh", "mq9-no-such-tool")))


@pytest.mark.slow
def test_corrupt_lock_file_is_a_failure(tmp_path: Path) -> None:
    shutil.copytree(HERE / "js", tmp_path / "js", ignore=shutil.ignore_patterns("node_modules"))
    lock = tmp_path / "js" / "package-lock.json"
    lock.write_text(lock.read_text()[:-100])
    [real] = [program for program in PROGRAMS if program.name == "nats.js-2"]
    with pytest.raises(pytest.fail.Exception, match=r"nats\.js-2 cannot be fetched"):
        prepare(
            Program(
                real.name, real.folder, real.tools, real.fetch, command=real.command, root=tmp_path
            )
        )
