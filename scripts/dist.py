"""Builds the files of a release. It publishes nothing.

    python -m scripts.dist [--output dist] [python js go java rust csharp chart]

Each part is built in a copy of the files that git tracks, so no local file and no earlier build gets into a package.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final, NamedTuple

from mq9 import __version__

ROOT: Final = Path(__file__).parents[1]
VERSION: Final = __version__
# uv is in the environment of this Python
PATH: Final = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"


class Part(NamedTuple):
    """A shell command that runs in `folder`, and writes its packages to `$OUT`."""

    folder: str
    command: str

    @property
    def tool(self) -> str:
        return self.command.split()[0]


PARTS: Final = {
    # uv builds the wheel from the source archive, which shows that the archive is complete.
    "python": Part(
        ".", 'uv build --quiet --no-create-gitignore --python "$PYTHON" --out-dir "$OUT"'
    ),
    "js": Part(
        "sdk/js",
        'npm ci --ignore-scripts --no-audit --no-fund && npm pack --loglevel=error --pack-destination "$OUT"',
    ),
    # a Go module is its source
    "go": Part("sdk/go", f'tar -czf "$OUT/mq9-go-{VERSION}.tar.gz" -C .. go'),
    "java": Part(
        "sdk/java",
        f'mvn -q -B package && cp target/*.jar "$OUT" && cp pom.xml "$OUT/mq9-{VERSION}.pom"',
    ),
    "rust": Part(
        "sdk/rust",
        'cargo package --quiet --locked --no-verify --target-dir target && cp target/package/*.crate "$OUT"',
    ),
    "csharp": Part(
        "sdk/csharp",
        'dotnet pack --disable-build-servers --verbosity quiet "-p:PackageOutputPath=$OUT"',
    ),
    "chart": Part("helm/mq9", 'helm package . --destination "$OUT"'),
}


def build(part: Part, output: Path) -> None:
    """Raises CalledProcessError if a tool fails."""
    output.mkdir(parents=True, exist_ok=True)
    tracked = subprocess.check_output(["git", "ls-files", "-z", part.folder], cwd=ROOT, text=True)  # noqa: S603, S607  # see PARTS
    with tempfile.TemporaryDirectory(prefix="mq9-dist-") as copy:
        for name in tracked.split("\0"):
            if (ROOT / name).is_file():
                Path(copy, name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy2(ROOT / name, Path(copy, name))
        env = {**os.environ, "PATH": PATH, "PYTHON": sys.executable, "OUT": str(output.resolve())}
        subprocess.run(part.command, shell=True, cwd=Path(copy, part.folder), env=env, check=True)  # noqa: S602  # see PARTS


def main() -> None:
    """Build all parts that can be built, and fail if one is missing."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("parts", nargs="*", default=list(PARTS))
    parser.add_argument(
        "--output", type=Path, default=ROOT / "dist", help="gets a folder for each part"
    )
    options = parser.parse_args()
    if set(options.parts) - PARTS.keys():
        parser.error(f"the parts are {', '.join(PARTS)}")
    failures = []
    for name in options.parts:
        if not shutil.which(PARTS[name].tool, path=PATH):
            failures.append(f"{name} was not built: install {PARTS[name].tool}")
            continue
        try:
            build(PARTS[name], options.output / name)
            print(*sorted((options.output / name).iterdir()), sep="\n", flush=True)
        except subprocess.CalledProcessError as failure:
            failures.append(f"{name} was not built: {failure}")
    sys.exit("\n".join(failures) or None)


if __name__ == "__main__":
    main()
