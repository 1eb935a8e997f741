"""The result backend.

The state of a task is a message with a key and a lifetime, in one of SHARDS mailboxes.

After it has stored a state, the worker also publishes it on a subject of the task. A program that
waits subscribes to it, and then reads the stored state. A publication can be lost, so it reads
again after a reconnect, and at growing intervals.

Results are messages instead of bucket values, because a message can refer to a file above 1 MiB.
"""

import asyncio
import contextlib
import logging
import queue
import time
import zlib
from collections.abc import Callable, Coroutine, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from celery import states
from celery.backends.asynchronous import AsyncBackendMixin, BaseResultConsumer
from celery.backends.base import BaseKeyValueStoreBackend
from celery.canvas import maybe_signature
from celery.exceptions import ChordError
from celery.result import GroupResult, ResultSet, allow_join_result
from kombu.utils.encoding import ensure_bytes

from mq9.client.data.wire import MailboxOptions
from mq9.client.requests.objects import all_results
from mq9.client.runtime.background import process_number
from mq9.client.runtime.green import Handover
from mq9.client.transport.pubsub import Msg, Subscription
from mq9.common.base.backoff import next_pause
from mq9.common.config.bounds import internal_bound
from mq9.errors import Mq9Error, NotFound, UnavailableError
from mq9.integrations.celery.chords import ChordLog
from mq9.integrations.celery.link import BrokerUnavailable, Link, for_celery, lifetime_s
from mq9.integrations.celery.masks import without_secrets
from mq9.integrations.celery.target import Target, digest, read_target
from mq9.nats.replies import publish

log = logging.getLogger("mq9.celery")


# all programs must agree: with another number, they do not find the stored results
SHARDS: Final = 16
# longer than a restart of the broker, so that a worker does not lose a result
TIMEOUT_S: Final = 30.0
PLAIN_KEY_CHARS_MAX: Final = 128  # a longer key is stored as its hash
READS_AT_ONCE: Final = internal_bound("celery.backend.reads_at_once", 200)
# for a larger state, an empty publication tells the program to read it
PUBLISHED_BYTES_MAX: Final = 64 * 1024
CHECK_S: Final = 0.5  # how often a program that waits looks whether it must read again
READ_AGAIN_S: Final = (2.0, 30.0)  # the first interval, and the longest
RESULTS: Final[MailboxOptions] = {"desc": "Results of Celery"}

# one for each process: Celery has a backend for each thread, and closes none
_links: Final[dict[tuple[Target, int], Link]] = {}


class Results:
    """The stored values by key. The methods with `async` run on the background thread."""

    def __init__(self, link: Link) -> None:
        self.link = link

    def _place(self, key: bytes) -> tuple[str, str]:
        """The address of the mailbox, and the key in it."""
        text = key.decode("utf-8", "surrogateescape")
        is_plain = (
            text.isascii()
            and text.replace("-", "").replace("_", "").isalnum()
            and len(text) <= PLAIN_KEY_CHARS_MAX
        )
        return (
            f"{self.link.target.namespace}.results.{zlib.crc32(key) % SHARDS}",
            text if is_plain else digest(text),
        )

    def subject(self, key: bytes) -> str:
        return self.link.nats.in_tenant(
            f"{self.link.target.namespace}.state.{digest(self._place(key)[1])}"
        )

    def try_get(self, key: bytes) -> list[bytes] | None:
        return self.link.try_find(*self._place(key))

    def try_set(self, key: bytes, value: bytes, ttl_s: float, msg_id: str) -> bool:
        address, name = self._place(key)
        news = publish(self.subject(key).encode(), b"", b"", self._published(value))
        return self.link.try_send(
            address, value, {"key": name, "ttl_s": ttl_s, "msg_id": msg_id}, news
        )

    def _published(self, value: bytes) -> bytes:
        return (
            value
            if len(value) <= min(PUBLISHED_BYTES_MAX, self.link.client.objects.payload_max)
            else b""
        )

    async def get(self, key: bytes) -> bytes | None:
        for _ in range(2):
            message = await self.link.find(*self._place(key))
            # a new state has replaced a large one during the download
            with contextlib.suppress(NotFound):
                return None if message is None else (await message.loaded()).payload
        return None

    async def get_all(self, keys: list[bytes]) -> list[bytes | None]:
        values: list[bytes | None] = []
        for start in range(0, len(keys), READS_AT_ONCE):
            values += await all_results(map(self.get, keys[start : start + READS_AT_ONCE]))
        return values

    async def set(self, key: bytes, value: bytes, ttl_s: float, msg_id: str) -> None:
        address, name = self._place(key)
        await self.link.send(address, value, RESULTS, key=name, ttl_s=ttl_s, msg_id=msg_id)
        await self.link.nats.publish(self.subject(key), self._published(value))

    async def delete(self, key: bytes) -> None:
        address, name = self._place(key)
        if (message := await self.link.find(address, name)) is not None:
            with contextlib.suppress(NotFound):
                await self.link.client.delete(address, message.msg_id)


@dataclass(slots=True)
class Watch:
    """A task for which the program waits."""

    subscription: Subscription
    generation: int = 0  # of the connection, at the last read
    due_s: float = 0.0
    interval_s: float = READ_AGAIN_S[0]
    value: bytes | None = None  # the last state that the program has got


class ResultConsumer(BaseResultConsumer):  # type: ignore[misc]  # Celery has no types
    """Gets the states of tasks while the program waits.

    Celery announces every result of a group, even if no caller waits, and cancels results in the
    garbage collector. So both only change a set, and the subscriptions follow in `drain_events`.
    """

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.on_after_fork()

    def on_after_fork(self) -> None:
        self._process = process_number()
        self._wanted: set[bytes] = set()
        self._new: set[bytes] = set()
        self.last_sent = "none"  # this task has probably no result yet
        self._checked_s = 0.0
        self._is_waiting = False
        self._arrived: Handover[bytes | Mq9Error | None] = Handover()
        self._watches: dict[bytes, Watch] = {}  # only for the background thread
        self._reading: asyncio.Task[None] | None = None

    def start(self, initial_task_id: str, **_: Any) -> None:
        self.consume_from(initial_task_id)

    def consume_from(self, task_id: str) -> None:
        key = self.backend.get_key_for_task(task_id)
        self._wanted.add(key)
        self._new.add(key)
        if self._is_waiting:  # another greenlet or thread, which must subscribe now
            self._is_waiting = False
            self._arrived.put(None)

    def cancel_for(self, task_id: str) -> None:
        key = self.backend.get_key_for_task(task_id)
        self._wanted.discard(key)
        self._new.discard(key)
        if key in self._watches and self._process == process_number():
            self.backend.results.link.soon(self._forget, key)

    def on_wait_for_pending(self, result: Any, timeout: float | None = None, **_: Any) -> None:
        if self._process != process_number():
            wanted = self._wanted
            self.on_after_fork()
            self._wanted, self._new = wanted, set(wanted)
        if timeout == 0:  # Celery would not call `drain_events`
            for meta in self._stored_states(result):
                self.on_state_change(meta, None)

    def _stored_states(self, result: Any) -> list[dict[str, Any]]:
        """Read the state of one task, or those of the ended tasks of a group, without waiting."""
        if not isinstance(result, ResultSet):
            return [self.backend.get_task_meta(result.id)]
        task_ids = {each.id for each in result.results}
        return [meta for _, meta in self.backend.get_many(task_ids, interval=0, max_iterations=1)]

    def _take_stored(self) -> bool:
        """Take the stored result if the only new task has ended, and return whether it has.

        Such a task needs no subscription.
        """
        if len(self._new) == 1:
            for key in self._new - {self.backend.get_key_for_task(self.last_sent)}:
                for meta in map(
                    self.backend.decode_result, self.backend.results.try_get(key) or ()
                ):
                    if meta["status"] in states.READY_STATES:
                        self._new.discard(key)
                        self.on_state_change(meta, None)
                        return True
        return False

    def drain_events(self, timeout: float | None = None) -> None:
        if self._take_stored():
            return
        self._is_waiting = True
        try:
            if self._new or (self._watches and time.monotonic() - self._checked_s >= CHECK_S):
                self._checked_s = time.monotonic()
                self.backend.results.link.call(self._watch)
            value = self._arrived.get(CHECK_S if timeout is None else min(timeout, CHECK_S))
        except queue.Empty:
            return
        finally:
            self._is_waiting = False
        if isinstance(value, Mq9Error):
            raise for_celery(value) from value
        if value is not None:
            self.on_state_change(self.backend.decode_result(value), None)

    # --- On the background thread -----------------------------------------------------------------

    async def _watch(self) -> None:
        """Subscribe to the new tasks, and start the reads that are due.

        This does not wait for the broker.
        """
        results = self.backend.results
        for key in self._new.copy():
            self._new.discard(key)
            self._forget(key, is_renewed=True)
            self._watches[key] = Watch(
                await results.link.nats.subscribe(
                    results.subject(key), cb=partial(self._on_state, key)
                )
            )
        if self._reading is None or self._reading.done():
            self._reading = results.link.spawn(self._read())

    def _forget(self, key: bytes, *, is_renewed: bool = False) -> None:
        if (is_renewed or key not in self._wanted) and (
            watch := self._watches.pop(key, None)
        ) is not None:
            watch.subscription.stop()
            self.backend.results.link.nats.unsubscribe(watch.subscription)

    async def _on_state(self, key: bytes, msg: Msg) -> None:
        if msg.data:
            self._offer(key, msg.data)
        elif key in self._watches:
            self._watches[key].due_s = 0
            await self._watch()

    def _offer(self, key: bytes, value: bytes | None) -> None:
        watch = self._watches.get(key)
        if watch is not None and value is not None and value != watch.value:
            watch.value = value
            self._arrived.put(value)

    async def _read(self) -> None:
        results = self.backend.results
        while keys := self._due(results.link.client.generation):
            try:
                values = await results.get_all(keys)
            except UnavailableError as failure:
                log.warning("mq9: cannot read results, and will try again: %s", failure)
                return
            except Mq9Error as failure:
                self._arrived.put(failure)
                return
            for key, value in zip(keys, values, strict=True):
                self._offer(key, value)

    def _due(self, generation: int) -> list[bytes]:
        now_s = time.monotonic()
        due = {
            key: each
            for key, each in self._watches.items()
            if each.due_s <= now_s or each.generation != generation
        }
        for watch in due.values():
            watch.generation, watch.due_s = generation, now_s + watch.interval_s
            watch.interval_s = next_pause(watch.interval_s, *READ_AGAIN_S)
        return list(due)


class Backend(BaseKeyValueStoreBackend, AsyncBackendMixin):  # type: ignore[misc]  # Celery has no types
    """The Celery result backend that stores the states of tasks in mailboxes."""

    supports_autoexpire = True
    supports_failure_expires = True
    supports_native_join = True
    supports_result_compression = True

    def __init__(self, app: Any = None, url: str | None = None, **options: Any) -> None:
        super().__init__(app=app, url=url or "mq9://", **options)
        self._target = read_target(
            self.url.split(";"), self.app.conf.result_backend_transport_options or {}, TIMEOUT_S
        )
        self.result_consumer = ResultConsumer(
            self, self.app, self.accept, self._pending_results, self._pending_messages
        )

    def __reduce__(self, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None) -> Any:
        return super().__reduce__(
            args, {**(kwargs or {}), "url": self.url, "expires": self.expires}
        )

    def as_uri(self, include_password: bool = False) -> str:
        return str(self.url) if include_password else without_secrets(self.url)

    @property
    def results(self) -> Results:
        key = self._target, process_number()
        return Results(_links.get(key) or _links.setdefault(key, Link(self._target)))

    def _call[Result](
        self, function: Callable[..., Coroutine[Any, Any, Result]], *arguments: Any
    ) -> Result:
        """Run a coroutine function on the background thread, and return its result.

        A worker waits for a restarting broker. Other programs fail at once if they never connected.
        """
        return self.results.link.call(
            function, *arguments, is_patient=self.app.current_worker_task is not None
        )

    def on_task_call(self, producer: Any, task_id: str) -> dict[str, Any]:
        self.result_consumer.last_sent = task_id
        return {}

    def exception_safe_to_retry(self, exc: Exception) -> bool:
        return isinstance(exc, BrokerUnavailable)

    # --- Values -----------------------------------------------------------------------------------

    def get(self, key: bytes) -> bytes | None:
        found = self.results.try_get(ensure_bytes(key))
        return (
            self._call(self.results.get, ensure_bytes(key))
            if found is None
            else next(iter(found), None)
        )

    def mget(self, keys: Iterable[bytes]) -> list[bytes | None]:
        return self._call(self.results.get_all, [ensure_bytes(key) for key in keys])

    def set(self, key: bytes, value: bytes | str) -> None:
        self._set(key, value, self.expires)

    def _set(self, key: bytes, value: bytes | str, expires_s: float | None) -> None:
        results = self.results
        arguments = (
            ensure_bytes(key),
            ensure_bytes(value),
            lifetime_s(expires_s),
            results.link.client.next_id(),
        )
        if not results.try_set(*arguments):
            self._call(results.set, *arguments)

    def _set_with_state(self, key: bytes, value: bytes | str, state: str) -> None:
        own_s = self.app.conf.get("result_failure_expires") if state == states.FAILURE else None
        self._set(key, value, self.expires if own_s is None else self.prepare_expires(own_s))

    def delete(self, key: bytes) -> None:
        self._call(self.results.delete, ensure_bytes(key))

    # --- Chords -----------------------------------------------------------------------------------

    def _chord(self, group_id: str) -> ChordLog:
        return ChordLog(self.results.link, group_id, getattr(self, "chord_expires", self.expires))

    def set_chord_size(self, group_id: str, chord_size: int) -> None:
        self._call(self._chord(group_id).set_size, chord_size)

    def add_to_chord(self, group_id: str, result: Any) -> None:
        self._call(self._chord(group_id).add_task, result.id)

    def apply_chord(self, header_result_args: tuple[str, Any], body: Any, **_: Any) -> None:
        """Store the structure of a chord's header if it contains groups, since the log is flat.

        A header that is a generator must not be consumed here.
        """
        results = header_result_args[1]
        if type(results) in (list, tuple) and any(
            isinstance(result, GroupResult) for result in results
        ):
            self.app.GroupResult(*header_result_args).save(backend=self)

    def on_chord_part_return(self, request: Any, state: str, result: Any, **_: Any) -> None:
        if not request.group or not request.id:
            return
        chord = self._chord(request.group)
        entry = ensure_bytes(self.encode([request.id, state, self.encode_result(result, state)]))
        entries = self._call(
            chord.finish_task, request.id, getattr(request, "group_index", None), entry
        )
        if entries is None:
            return
        callback = maybe_signature(request.chord, app=self.app)
        try:
            callback.delay(self._chord_results(request.group, entries))
        except Exception as failure:
            # the result of the callback reports every failure, as with other backends
            log.exception("Chord %r raised: %r", request.group, failure)  # noqa: TRY401  # the words of other backends
            reported = (
                failure
                if isinstance(failure, ChordError)
                else ChordError(f"Join error: {failure!r}")
            )
            self.chord_error_from_stack(callback, reported)
        self._call(chord.remove)

    def _chord_results(self, group_id: str, entries: list[bytes]) -> Any:
        """The argument of the callback. Raises ChordError if a task has failed."""
        values = []
        for task_id, state, value in map(self.decode, entries):
            if state in states.PROPAGATE_STATES:
                cause = self.exception_to_python(value)
                raise ChordError(f"Dependency {task_id} raised {cause!r}") from cause
            values.append(
                self.exception_to_python(value) if state in states.EXCEPTION_STATES else value
            )
        header = self.restore_group(group_id, cache=False)
        if header is None:
            return values
        with allow_join_result():
            return header.join_native(
                timeout=self.app.conf.result_chord_join_timeout, propagate=True
            )
