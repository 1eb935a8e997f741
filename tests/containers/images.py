"""The images under test: that of the checkout, and that of the previous release."""

import shutil
from dataclasses import dataclass
from pathlib import Path

from tests.containers.host import ROOT, Host, execute, output_of
from tests.support.releases import PREVIOUS, extract


@dataclass(frozen=True)
class Image:
    """An image, and the files that it was built from, with their chart and compose file."""

    tag: str
    source: Path

    @property
    def name(self) -> str:
        return f"mq9:{self.tag}"

    @property
    def chart(self) -> str:
        return str(self.source / "helm/mq9")


def _git(*arguments: str) -> str:
    return output_of(execute(["git", "-C", str(ROOT), *arguments]))


def _empty(folder: Path) -> Path:
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    return folder


def build_checkout(host: Host) -> Image:
    """With the changes that are not committed."""
    image = Image("test-checkout", _empty(host.work / "checkout"))
    for name in _git(
        "ls-files", "-z", "--cached", "--others", "--exclude-standard", ":!tests", ":!sdk"
    ).split("\0"):
        if (ROOT / name).is_file():
            (image.source / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, image.source / name)
    host.build(image.name, image.source)
    return image


def build_earlier(host: Host) -> Image:
    image = Image(f"test-{PREVIOUS.name}", _empty(host.work / "earlier"))
    extract(PREVIOUS, image.source)
    if host.attempt("docker", "image", "inspect", image.name).returncode:
        host.build(image.name, image.source)
    return image
