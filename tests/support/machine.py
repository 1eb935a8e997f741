"""Changes the wall clock and the speed of the disk of one process, while it runs.

    machine = Machine(tmp_path, clock_s=-2 * 86400)       # two days behind
    server = ServerProcess(tmp_path, environment=machine.environment)
    server.start()
    machine.set(clock_s=0)                                 # somebody corrects the clock
    machine.set(sync_ms=1500)                              # each sync takes 1.5 s longer

The process and its children load a small library that changes the results of a few system functions. The monotonic clock stays as
it is. Needs Linux and a C compiler; without them, the test is skipped.
"""

import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

import pytest

FILE_VARIABLE: Final = "MACHINE_FILE"
_SOURCE: Final = r"""
#define _GNU_SOURCE
#include <dlfcn.h>
#include <semaphore.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

static long clock_ms, sync_ms, next_read_ms;

/* Read the file again at most every 50 ms. */
static void update(void) {
  struct timespec now;
  syscall(SYS_clock_gettime, CLOCK_MONOTONIC, &now);
  long now_ms = now.tv_sec * 1000 + now.tv_nsec / 1000000;
  if (now_ms < next_read_ms) return;
  next_read_ms = now_ms + 50;
  const char *path = getenv("MACHINE_FILE");
  FILE *file = path ? fopen(path, "r") : NULL;
  long clock, sync;
  if (!file) return;
  if (fscanf(file, "%ld %ld", &clock, &sync) == 2) { clock_ms = clock; sync_ms = sync; }
  fclose(file);
}

int clock_gettime(clockid_t id, struct timespec *time) {
  int result = syscall(SYS_clock_gettime, id, time);
  if (result == 0 && (id == CLOCK_REALTIME || id == CLOCK_REALTIME_COARSE)) {
    update();
    long long nanoseconds = time->tv_nsec + clock_ms % 1000 * 1000000LL;
    time->tv_sec += clock_ms / 1000 + (nanoseconds >= 1000000000) - (nanoseconds < 0);
    time->tv_nsec = (nanoseconds + 1000000000) % 1000000000;
  }
  return result;
}
int gettimeofday(struct timeval *restrict time, void *restrict zone) {
  struct timespec now;
  clock_gettime(CLOCK_REALTIME, &now);
  time->tv_sec = now.tv_sec;
  time->tv_usec = now.tv_nsec / 1000;
  return 0;
}
time_t time(time_t *result) {
  struct timespec now;
  clock_gettime(CLOCK_REALTIME, &now);
  if (result) *result = now.tv_sec;
  return now.tv_sec;
}
/* The kernel has the real time. A Python that was built without sem_clockwait waits for locks here. */
int sem_timedwait(sem_t *restrict semaphore, const struct timespec *restrict deadline) {
  typeof(sem_timedwait) *real = dlsym(RTLD_NEXT, "sem_timedwait");
  long long nanoseconds = deadline->tv_sec * 1000000000LL + deadline->tv_nsec - clock_ms * 1000000LL;
  return real(semaphore, &(struct timespec){nanoseconds / 1000000000, nanoseconds % 1000000000});
}
static void wait_for_disk(void) { update(); if (sync_ms) usleep(sync_ms * 1000); }
int fsync(int file) { wait_for_disk(); return syscall(SYS_fsync, file); }
int fdatasync(int file) { wait_for_disk(); return syscall(SYS_fdatasync, file); }
"""


class Machine:
    """The wall clock and the disk that one process sees."""

    def __init__(self, directory: Path, *, clock_s: float = 0, sync_ms: int = 0) -> None:
        """`directory` belongs to this object; `clock_s` is added to the wall clock, `sync_ms` to the time of each sync."""
        directory.mkdir(parents=True, exist_ok=True)
        self._file = directory / "machine"
        self.clock_s, self.sync_ms = clock_s, sync_ms
        self.set()
        self.environment = {"LD_PRELOAD": str(_library()), FILE_VARIABLE: str(self._file)}

    @property
    def command(self) -> list[str]:
        """What precedes the command of a process on this machine."""
        return ["env", *(f"{name}={value}" for name, value in self.environment.items())]

    def set(self, *, clock_s: float | None = None, sync_ms: int | None = None) -> None:
        """Change the machine. The process notices it within 50 ms."""
        self.clock_s = self.clock_s if clock_s is None else clock_s
        self.sync_ms = self.sync_ms if sync_ms is None else sync_ms
        new = self._file.with_suffix(".new")
        new.write_text(f"{round(self.clock_s * 1000)} {self.sync_ms}\n")
        new.replace(self._file)


def _library() -> Path:
    """The compiled library. All test processes of a user share it."""
    compiler = shutil.which("cc") or shutil.which("gcc")
    if sys.platform != "linux" or compiler is None:
        pytest.skip("needs Linux and a C compiler")
    name = f"mq9-machine-{os.getuid()}-{hashlib.sha256(_SOURCE.encode()).hexdigest()[:16]}"
    library = Path(tempfile.gettempdir()) / f"{name}.so"
    if not library.exists():
        building = library.with_suffix(f".{os.getpid()}")
        command = [compiler, "-O1", "-shared", "-fPIC", "-o", str(building), "-x", "c", "-", "-ldl"]
        subprocess.run(command, input=_SOURCE.encode(), check=True)
        building.replace(library)
    return library
