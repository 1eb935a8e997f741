"""Copies data directories to a backup, and back.

A backup is a directory, or a prefix in an S3 bucket. It contains the LMDB file of each process as
it was at one moment, and the *manifest* `backup.json`, which lists the files with their checksums.
The manifest is written last, so an interrupted backup has none.

The data of a broker goes straight to the target, so it needs no space on the broker's disk.
"""

import hashlib
import time
from collections.abc import Callable, Mapping
from contextlib import closing, suppress
from pathlib import Path, PurePosixPath
from tempfile import TemporaryDirectory
from typing import Any, Final, Protocol
from zlib import crc32

import msgspec

from broker_node.storage.backup_progress import BackupProgress
from broker_node.storage.directory import make_directory, sync_directory
from broker_node.storage.format import read_format
from broker_node.storage.held_data import HeldData
from broker_node.storage.restore_folder import restoring
from broker_node.storage.verify import verify_directory
from mq9 import __version__
from mq9.common.base.extras import install_command
from mq9.common.config.features import FEATURE_LEVEL
from mq9.common.files.backups import MANIFEST, STATUS, File
from mq9.common.files.disk import sync_file
from mq9.common.files.file_systems import OF_FILE_SYSTEM, own_entries
from mq9.common.files.text_files import read_bytes
from mq9.common.net import s3
from mq9.common.net.s3_client import code_of
from mq9.errors import Forbidden, Mq9Error, error
from mq9.lmdb_format.lmdb_file import DATA_FILE, check_file

# The version of the manifest; `restore` rejects newer ones. Data without a feature level still gets
# version 1, so that the release that wrote the data can restore it.
VERSION: Final = 2
STOPPED: Final = "stopped"  # the moment of a process that did not run
# An object that shows whether missing objects can be told from forbidden ones.
_PROBE: Final = "backup.probe"
_SILENCE_S: Final = 60.0  # without a byte from or to the store, as in boto3
_CHUNK_BYTES: Final = 1024 * 1024

_Advance = Callable[[int], None]  # gets the size of each piece that is copied


class Manifest(msgspec.Struct):
    """The content of `backup.json`. `created` is in seconds since 1970; `files` are by path."""

    version: int
    release: str
    created: int
    files: dict[str, File]
    # The same in all parts of a cluster that fit together. It is empty if a running server was
    # copied alone, and None in the backup of an earlier release.
    moment: str | None = None
    level: int = 0  # the feature level that marks the data (docs/design/deployment.md#data-formats)


class Target(Protocol):
    """The place of a backup. The methods raise OSError, or an Mq9Error."""

    folder: Path  # new files are created here, and then published

    def publish(self, name: str, file: File) -> None:
        """Store the file `name` of the folder durably. `file` describes it."""

    def read(self, name: str, destination: Path, advance: _Advance = ...) -> bool:
        """Copy a file of the backup to `destination`. Return False if there is no such file."""

    def folders(self) -> list[str]:
        """Return the names of the folders in the backup."""


class DirectoryTarget:
    """A backup in a local directory."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def publish(self, name: str, file: File) -> None:
        with (self.folder / name).open("rb") as content:
            sync_file(content.fileno())
        sync_directory((self.folder / name).parent)

    def read(self, name: str, destination: Path, advance: _Advance = lambda _: None) -> bool:
        try:
            with (self.folder / name).open("rb") as source, destination.open("wb") as sink:
                while chunk := source.read(_CHUNK_BYTES):
                    advance(sink.write(chunk))
        except FileNotFoundError:
            return False
        return True

    def folders(self) -> list[str]:
        return sorted(
            path.name
            for path in self.folder.glob("*")
            if path.is_dir() and path.name not in OF_FILE_SYSTEM
        )


class _DigestWriter:
    """A writable file that keeps only its size, its checksums, and its first `header_bytes`."""

    def __init__(self, advance: Callable[[int], None], header_bytes: int) -> None:
        self._advance = advance
        self._header_bytes = header_bytes
        self._size = 0
        self._sha256 = hashlib.sha256()
        self.header = b""
        self.body_crc = 0  # of all that follows the header

    def write(self, data: bytes) -> None:
        lacking_bytes = self._header_bytes - len(self.header)
        self.header += data[:lacking_bytes]
        self.body_crc = crc32(memoryview(data)[lacking_bytes:], self.body_crc)
        self._size += len(data)
        self._sha256.update(data)
        self._advance(len(data))

    def result(self) -> File:
        return File(self._size, self._sha256.hexdigest())


class S3Target:
    """A backup in a bucket. The usual AWS variables and files give credentials and endpoint."""

    def __init__(
        self,
        url: str,
        folder: Path,
        silence_s: float = _SILENCE_S,
        progress: BackupProgress | None = None,
    ) -> None:
        try:
            from broker_node.storage import s3_transfers  # noqa: PLC0415  # needs the extra `s3`
        except ImportError:
            raise error(
                "INVALID_REQUEST", reason=f"s3:// needs more packages: `{install_command('s3')}`"
            ) from None
        bucket, prefix = s3.split(url)
        self.folder = folder
        self._url = url
        self._progress = progress or BackupProgress()
        self._bucket = s3_transfers.Bucket(bucket, silence_s)
        self._prefix = f"{prefix.strip('/')}/" if prefix.strip("/") else ""
        self._failures = s3_transfers.FAILURES
        self._sent_keys: list[str] = []

    def publish(self, name: str, file: File) -> None:
        """Upload a file, read what the store has saved, and only then delete the local copy."""
        path, key = self.folder / name, self._prefix + name
        self._call(self._bucket.upload, path, key, self._begin("uploading", name, file.size))
        self._sent_keys.append(key)
        if self._read_back(name, file.size).result() != file:
            raise self._not_saved(name)
        path.unlink()

    def stream(self, name: str, data: HeldData) -> tuple[File, int]:
        """Upload the data of a broker, release it, and read what the store has saved.

        Returns the description of the object, and the level of the data.
        """
        key, estimated_bytes = self._prefix + name, data.estimate_bytes()
        try:
            upload = self._bucket.begin_upload(key, estimated_bytes)
        except self._failures as failure:
            raise self._error(failure) from failure
        size, body_crc = data.header_bytes, 0

        def write(pages: bytes) -> None:
            nonlocal size, body_crc
            size, body_crc = size + len(pages), crc32(pages, body_crc)
            try:
                upload.write(pages)
            except self._failures as failure:  # Some are OSErrors, which would blame the disk.
                raise self._error(failure) from failure

        with closing(upload):
            upload.write(bytes(data.header_bytes))
            with closing(data):
                header, level = data.stream(write, self._begin("uploading", name, estimated_bytes))
            self._call(upload.finish, header)
        self._sent_keys.append(key)
        # The SHA-256 digest begins with the header, so only this pass can compute it.
        stored = self._read_back(name, size, len(header))
        if (stored.header, stored.body_crc, stored.result().size) != (header, body_crc, size):
            raise self._not_saved(name)
        return stored.result(), level

    def _read_back(self, name: str, size: int, header_bytes: int = 0) -> _DigestWriter:
        stored = _DigestWriter(self._begin("verifying", name, size), header_bytes)
        if not self._call(self._bucket.download, self._prefix + name, stored.write):
            raise self._not_saved(name)
        return stored

    def _begin(self, action: str, name: str, size: int) -> Callable[[int], None]:
        return self._progress.begin(f"{action} {self._url.rstrip('/')}/{name}", size)

    def _not_saved(self, name: str) -> Mq9Error:
        reason = f"{self._url}: the store has not saved {name} as it was sent"
        return error("UNAVAILABLE", reason=reason)

    def discard(self) -> None:
        """Delete what `publish` has sent, as far as the store permits.

        The manifest goes first, so it never names a file that is missing. If there is one that
        this run has not stored, a concurrent run may have finished, and all files stay.
        """
        manifest = self._prefix + MANIFEST
        foreign_manifest = None if manifest in self._sent_keys else manifest
        if self._sent_keys:
            self._bucket.discard(reversed(self._sent_keys), unless_exists=foreign_manifest)

    def read(self, name: str, destination: Path, advance: _Advance = lambda _: None) -> bool:
        exists = False
        try:
            with destination.open("wb") as sink:
                exists = self._call(
                    self._bucket.download,
                    self._prefix + name,
                    lambda chunk: advance(sink.write(chunk)),
                )
        finally:
            if not exists:
                destination.unlink(missing_ok=True)
        if not exists:
            return False
        plain = destination.with_name(f"{destination.name}.plain")
        with destination.open("rb") as source, plain.open("wb") as sink:
            is_framed = s3.remove_framing(source, sink)
        (plain if is_framed else destination).replace(destination)
        plain.unlink(missing_ok=True)
        return True

    def folders(self) -> list[str]:
        names: list[str] = []
        self._call(lambda: names.extend(self._bucket.folders(self._prefix)))
        return names

    def check_empty(self) -> None:
        """Raise INVALID_REQUEST if there is a backup.

        Without the permission to list, a missing object is as forbidden as one that may not be
        read. So a probe object must show whether this client may read. Otherwise, it could replace
        the files of a backup that it does not see.
        """
        path = self.folder / MANIFEST
        try:
            if self.read(MANIFEST, path):
                raise error(
                    "INVALID_REQUEST",
                    reason=f"{self._url} already contains a backup; use another prefix",
                )
        except Forbidden:
            path.write_bytes(b"")
            self._call(self._bucket.upload, path, self._prefix + _PROBE)
            self.read(_PROBE, path)
            self._bucket.discard([self._prefix + _PROBE])
        path.unlink(missing_ok=True)

    def _call(self, transfer: Callable[..., None], *arguments: Any) -> bool:
        """Run a transfer, and return False if its file does not exist.

        Raises FORBIDDEN or UNAVAILABLE. The client itself retries failed requests.
        """
        try:
            transfer(*arguments)
        except self._failures as failure:
            if code_of(failure) in {"404", "NoSuchKey"}:  # some stores reply only with a status
                return False
            raise self._error(failure) from failure
        return True

    def _error(self, failure: Exception) -> Mq9Error:
        if code_of(failure) in {"403", "AccessDenied"}:
            reason = f"{self._url} does not exist, or the store denies access: {failure}"
            return error("FORBIDDEN", reason=reason)
        return error("UNAVAILABLE", reason=f"{self._url}: {failure}")


def check_copy(folder: Path) -> int:
    """Read all records of a copied broker directory, and return its level. Raises DATA_DAMAGED."""
    report = verify_directory(folder)
    if not report.ok:
        raise error(
            "DATA_DAMAGED",
            reason=f"{report.summary()}; `mq9 verify` lists all damage of a stopped server",
        )
    return read_format(folder / DATA_FILE).level


class BrokerCopier:
    """Brings the data of brokers into one backup. Several threads can use it.

    With `stage`, data for S3 is first copied to this directory, which releases it sooner.
    """

    def __init__(self, progress: BackupProgress | None = None, stage: Path | None = None) -> None:
        self.progress = progress or BackupProgress()
        self.stage = stage
        self.bucket: S3Target | None = None  # `back_up` sets it, if the backup goes to S3
        self.streamed: dict[str, File] = {}  # by path: the files that are not in the folder

    def copy(self, data: HeldData, folder: Path) -> int:
        """Store and verify the data file for `folder`, release the data, and return its level."""
        if self.bucket is not None and self.stage is None:
            name = (folder / DATA_FILE).relative_to(self.bucket.folder).as_posix()
            self.streamed[name], level = self.bucket.stream(name, data)
            return level
        size = data.estimate_bytes()
        with closing(data):
            data.copy(folder, self.progress.begin(f"writing {folder / DATA_FILE}", size))
        advance = self.progress.begin(f"verifying {folder / DATA_FILE}", size)
        level = check_copy(folder)
        advance(size)
        return level


def back_up(
    url: str, copy: Callable[[Path], int], moment: str = "", copier: BrokerCopier | None = None
) -> Manifest:
    """Store a new backup in a directory or in `s3://BUCKET/PREFIX`.

    `copy` creates the files in a new folder, those of brokers with `copier`, and returns their
    highest feature level. Raises INVALID_REQUEST if the target is not empty.
    """
    copier = copier or BrokerCopier()
    if url.startswith(s3.SCHEME):
        with TemporaryDirectory(prefix="mq9-backup-", dir=copier.stage) as folder:
            target = copier.bucket = S3Target(url, Path(folder), progress=copier.progress)
            target.check_empty()
            try:
                return _write_backup(target, copy, moment, copier)
            except BaseException:  # An interrupted backup leaves nothing behind either.
                target.discard()
                raise
    path = Path(url).absolute()
    _make_empty(path)
    return _write_backup(DirectoryTarget(path), copy, moment, copier)


def _write_backup(
    target: Target, copy: Callable[[Path], int], moment: str, copier: BrokerCopier
) -> Manifest:
    created = int(time.time())
    level = copy(target.folder)
    paths = [
        path
        for entry in own_entries(target.folder)
        for path in (entry, *sorted(entry.rglob("*")))
        if path.is_file()
    ]
    files = {path.relative_to(target.folder).as_posix(): File.of(path) for path in paths}
    version = VERSION if level else 1
    manifest = Manifest(version, __version__, created, copier.streamed | files, moment, level)
    for name, file in files.items():
        target.publish(name, file)
    path = target.folder / MANIFEST
    path.write_bytes(msgspec.json.format(msgspec.json.encode(manifest)))
    target.publish(MANIFEST, File.of(path))
    return manifest


def _open_target(url: str, folder: Path) -> Target:
    if url.startswith(s3.SCHEME):
        return S3Target(url, folder)
    return DirectoryTarget(Path(url).absolute())


class Backup:
    """A complete backup, opened for reading."""

    def __init__(
        self, url: str, folder: Path, advice: str = "", progress: BackupProgress | None = None
    ) -> None:
        """Read the manifest. `folder` is for temporary files.

        Raises DATA_DAMAGED, or INVALID_REQUEST, which ends with `advice`, if there is no backup.
        """
        self.url = url
        self._progress = progress or BackupProgress()
        self._source = _open_target(url, folder)
        self.manifest = _read_manifest(self._source, url, folder / MANIFEST, advice)

    def read(self, name: str, destination: Path) -> None:
        """Copy one file of the backup, and check it. Raises DATA_DAMAGED."""
        file = self.manifest.files[name]
        advance = self._progress.begin(f"reading {self.url.rstrip('/')}/{name}", file.size)
        exists = self._source.read(name, destination, advance)
        if not exists or not file.matches(destination):
            raise error("DATA_DAMAGED", reason=f"{name} in {self.url} is missing or has changed")
        if PurePosixPath(name).name == DATA_FILE:
            check_file(destination)


class _Status(msgspec.Struct):
    """The content of `status.json`."""

    brokers: list[str]
    cluster: Any = None  # None: a single server


def find_backups(
    url: str, folder: Path, warn: Callable[[str], None], progress: BackupProgress | None = None
) -> list[Backup]:
    """Return the backup at `url`, or else the parts in its folders.

    `warn` gets the reason if a part cannot be used. Raises INVALID_REQUEST if there is none.
    """
    source = _open_target(url, folder)
    if _has_file(source, MANIFEST, folder):
        return [Backup(url, folder, progress=progress)]
    names = []
    # This file names the parts, so that the credentials need no permission to list them.
    if _has_file(source, STATUS, folder):
        with suppress(msgspec.MsgspecError):
            status = msgspec.json.decode(read_bytes(folder / STATUS), type=_Status)
            names = list(status.brokers)
            if status.cluster is not None:
                names.append("meta")
    _check_names(dict.fromkeys(names))
    backups, problems = [], []
    for name in names or source.folders():
        try:
            backups.append(Backup(f"{url.rstrip('/')}/{name}", folder, progress=progress))
        except Mq9Error as failure:
            if failure.code in {"UNAVAILABLE", "STORAGE_FAILED"}:
                raise
            problems.append(failure.text)
    if not backups:
        raise error(
            "INVALID_REQUEST",
            reason=f"{url} is not one backup: neither it nor one of its folders has a {MANIFEST}",
        )
    for problem in problems:
        warn(f"warning: the restore continues without a part: {problem}")
    return backups


def _has_file(source: Target, name: str, folder: Path) -> bool:
    """Copy a file to the folder, and return whether it exists.

    Without the permission to list, S3 reports a missing object as forbidden.
    """
    with suppress(Forbidden):
        return source.read(name, folder / name)
    return False


def restore(
    url: str,
    directory: Path,
    mark: Callable[[Path, Manifest], None] | None = None,
    progress: BackupProgress | None = None,
    prepare: Callable[[Path], None] = lambda _: None,
) -> Manifest:
    """Copy the files of a backup to an empty directory, and check them.

    Before they are in place, `mark` can change each data file, and `prepare` the folder with all
    files. Raises INVALID_REQUEST if there is no complete backup, or if the directory is not empty,
    and DATA_DAMAGED if a file has changed.
    """
    with restoring(directory) as folders:
        advice = ". For a folder with the parts of a cluster, add --merge"
        backup = Backup(url, folders.work, advice, progress)
        for name in backup.manifest.files:
            path = folders.result / name
            make_directory(path.parent)
            backup.read(name, path)
            if path.name == DATA_FILE and mark is not None:
                mark(path, backup.manifest)
        prepare(folders.result)
    return backup.manifest


def _read_manifest(source: Target, url: str, path: Path, advice: str) -> Manifest:
    """Return the manifest of a backup. `path` is used for a temporary copy."""
    try:
        if not source.read(MANIFEST, path):
            raise error(
                "INVALID_REQUEST",
                reason=f"{url} contains no complete backup: it has no {MANIFEST}{advice}",
            )
        return parse_manifest(read_bytes(path), url)
    finally:
        path.unlink(missing_ok=True)


def parse_manifest(content: bytes, url: str) -> Manifest:
    """Decode a manifest. Raises DATA_DAMAGED, or STORAGE_FAILED for that of a newer release."""
    try:
        fields = msgspec.json.decode(content, type=dict[str, Any])
        if fields["version"] > VERSION or fields.get("level", 0) > FEATURE_LEVEL:
            raise error(
                "STORAGE_FAILED",
                reason=f"{url} is a backup of mq9 {fields.get('release')}: use a newer mq9",
            )
        manifest = msgspec.convert(fields, Manifest)
    except (ValueError, KeyError, TypeError) as failure:
        raise error(
            "DATA_DAMAGED", reason=f"{MANIFEST} in {url} cannot be read: {failure!r}"
        ) from None
    _check_names(manifest.files)
    return manifest


def _check_names(names: Mapping[str, object]) -> None:
    """Raise DATA_DAMAGED if a name would lead out of the directory."""
    for name in names:
        path = PurePosixPath(name)
        if path.is_absolute() or ".." in path.parts:
            raise error("DATA_DAMAGED", reason=f"{MANIFEST} names the file {name}")


def _make_empty(directory: Path) -> None:
    """Create a directory. Raises INVALID_REQUEST if it contains files."""
    if entries := own_entries(directory):
        raise error(
            "INVALID_REQUEST", reason=f"{directory} is not empty: it contains {entries[0].name}"
        )
    make_directory(directory)
