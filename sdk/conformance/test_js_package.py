"""The npm package as a program has it: only its packed files, with the tools of its users."""

import json
import os
import subprocess
from pathlib import Path

import pytest

from sdk.conformance.document_programs import source
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

PROGRAM = """
import { connect, TaskFailed } from "mq9";
import { recorded, tool } from "mq9/recorded";
import { Required } from "./library.cjs";

async function main() {
  await using client = await connect();
  const box = await client.mailboxCreate();
  const count = tool("count", (text: string) => text.length);
  recorded(fetch, { budget: { tokens: 1000 } });
  client.work<string, number>(box, (text) => count(text));
  const task = await client.submit(box, "hello");
  console.log(await task.result<number>(), Object.is(Required, TaskFailed));
  // The code for nkeys is loaded at its first use.
  await connect(undefined, { credentials: `SU${"A".repeat(56)}\\n` }).catch(({ text }) => console.log(text));
}
main();
"""
LIBRARY = 'import mq9 = require("mq9");\nexport const Required = mq9.TaskFailed;\n'


def run(folder: Path, *command: str | Path, **env: str) -> str:
    done = subprocess.run(
        command, cwd=folder, env=os.environ | env, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with the unpacked package, its declared dependencies, and a program."""
    built, folder = source("js"), tmp_path_factory.mktemp("project")
    package = folder / "node_modules/mq9"
    package.mkdir(parents=True)
    run(built, "npm", "pack", "--ignore-scripts", "--pack-destination", folder)
    run(package, "tar", "--strip-components=1", "-xf", *folder.glob("*.tgz"))
    dependencies = json.loads((package / "package.json").read_text())["dependencies"]
    for name in (*dependencies, "@types/node", ".bin"):
        link = folder / "node_modules" / name
        link.parent.mkdir(exist_ok=True)
        link.symlink_to(built / "node_modules" / name)
    (folder / "main.mts").write_text(PROGRAM)
    (folder / "library.cts").write_text(LIBRARY)
    return folder


def test_js_types_need_no_skip_lib_check(project: Path) -> None:
    strict = ("--strict", "--exactOptionalPropertyTypes", "--noEmit", "--target", "es2022")
    for options in ("--module nodenext --lib es2022 --types node", "--module preserve"):
        run(project, "node_modules/.bin/tsc", *strict, *options.split(), "main.mts")


@pytest.mark.parametrize("program", ["recorded", "ai-sdk-approvals", "ai-sdk-subagents"])
def test_js_frameworks_in_a_simulation(program: str) -> None:
    """The entry points `mq9/recorded` and `mq9/ai-sdk`. Each program needs a process of its own."""
    run(source("js"), "node", f"conformance/{program}.js")


def test_js_bundles_run_alone(project: Path, shared_server: ServerProcess, tmp_path: Path) -> None:
    """`import` and `require` also get the same classes."""
    bundle = ("node_modules/.bin/esbuild", "main.mts", "--bundle", "--platform=node")
    for form, name in (("esm", "main.mjs"), ("cjs", "main.cjs")):
        run(project, *bundle, "--target=node26", f"--format={form}", f"--outfile={tmp_path / name}")
        result, refusal = run(tmp_path, "node", name, MQ9_URL=shared_server.url).splitlines()
        assert result == "5 true"
        assert "contains no seed" in refusal
