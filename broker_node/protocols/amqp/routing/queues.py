"""Queues at the leader of their mailbox: declarations, consumers, bindings and lifetimes.

The state of a queue is a `Declared` in the definition of its mailbox. A request changes it in three
steps:

    mailbox, declared = await self._find(...)   checks the rights, and returns a copy of the state
    self._save(mailbox, declared)               stages the changed copy
    await self._commit(mailbox)                 waits until the change is durable

A temporary queue ends without a request:

    exclusive     when the connection that owns it has closed
    auto_delete   when its last consumer has left
    x-expires     when it has had neither a consumer nor a use for this time

A broker that crashes cannot report the end of its connections. So `_refresh` asks which of them
still exist, before a request and at each *alarm*. An alarm is a stored timer, which also reaches
the next leader.

The bindings of a queue are stored at their exchanges, which other brokers can lead. The queue
records an exchange before it is bound there, and is removed before its bindings.

Bindings and acknowledgements name the `birth` or the id of the mailbox, so they do not apply to a
queue that was created again.
"""

import secrets
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from broker_node.core import (
    NEVER_MS,
    TIERS,
    UNTIL_ACKED,
    Definition,
    Done,
    ExpiryKind,
    GroupQueue,
    Mailbox,
    OwningTenant,
    Partition,
    PartitionPart,
    Request,
    TenantItems,
    gather,
    ignore_result,
    owned_mailboxes,
    pack_u64,
    spawn,
    wait,
)
from broker_node.protocols.amqp.errors import AmqpError, Code
from broker_node.protocols.amqp.routing import model
from broker_node.protocols.amqp.routing.dead_letters import STEP, DeadLetters, letter_needs
from broker_node.protocols.amqp.routing.exchanges import Exchanges
from broker_node.protocols.amqp.routing.model import (
    EXCLUSIVE,
    GROUP,
    Ask,
    Binding,
    Declared,
    Opened,
    declared_in,
    need,
    refused,
    require,
)
from broker_node.protocols.amqp.routing.queue_rules import QueueRules, needs_rules
from mq9.common.base.shares import has_capacity
from mq9.common.config.limits import AMQP_OWNER_WAIT_S, AMQP_QUEUE_USERS_MAX
from mq9.errors import Mq9Error, error

if TYPE_CHECKING:
    from broker_node.protocols.amqp.routing.requests import RoutingExtension

# A new leader applies the `QueueRules` of a busy queue after this time.
_MESSAGES_ALARM_MS: Final = 2000
_NO_KEY: Final = "." * 256  # matches no binding, because a key has at most 255 bytes


class Queues(PartitionPart):
    """The handlers for the queues of one partition.

    Invariants:

    - Nothing is awaited between reading a `Declared` and saving it. During an `await`, other
      requests can change or remove the queue, and an old copy would undo their changes.
    - The queue's `exchanges` include each exchange that has a binding for it. The exception is at
      AMQP_QUEUE_USERS_MAX: `bind` can drop an unused exchange that another connection is binding.
    - A connection with an EXCLUSIVE consumer is the only one in `consumers`.
    """

    def __init__(self, partition: Partition, extension: RoutingExtension) -> None:
        self.partition = partition
        self.extension = extension
        self.port = extension.own_port
        self.exchanges = Exchanges(partition, self.port, extension.forget)
        # The last use of each queue with x-expires, by mailbox id. It is not stored, so a new
        # leader counts from `_opened_ms`.
        self._used_ms: dict[int, int] = {}
        self._opened_ms = partition.clock.wall_ms()
        self._alarms_ms: dict[int, int] = {}  # the latest alarm that was set, by mailbox id

    def state_of(self, tenant: OwningTenant) -> TenantItems:
        """List the exchanges of a tenant. Its queues are ordinary mailboxes."""
        return owned_mailboxes(
            self.partition, model.EXCHANGES + tenant.prefix.encode(), "exchanges"
        )

    # --- Events -----------------------------------------------------------------------------------

    def on_active(self, mailbox: Mailbox) -> None:
        if mailbox.definition.attached:
            declared = declared_in(mailbox.definition)
            # Any other mailbox has only got its row from a consumer or a binding.
            mailbox.discards_letters = declared.options is not None
            self._add_rules(mailbox, declared)

    def _queue(self, mailbox: Mailbox) -> GroupQueue:
        return GroupQueue(self.partition, mailbox, GROUP)

    def _add_rules(self, mailbox: Mailbox, declared: Declared) -> None:
        """Attach `QueueRules` to the mailbox, if the queue needs them."""
        if needs_rules(declared):
            queue = self._queue(mailbox)
            dead_letters = DeadLetters(queue, self.port, self.extension.without_stale)
            rules = QueueRules(queue, declared, dead_letters, self.set_alarm)
            self.partition.mailboxes.set_rules(mailbox, rules)
            rules.plan(0)

    def on_removed(self, mailbox: Mailbox) -> None:
        """Forget a queue or an exchange, and unbind it when its removal is durable."""
        if not mailbox.definition.attached:
            return

        def on_committed(failure: Mq9Error | None) -> None:
            if failure is None:
                spawn(self._unbind_all(mailbox), ignore_result)

        self._clear_alarm(mailbox)
        self._used_ms.pop(mailbox.id, None)
        self.exchanges.tables.pop(mailbox.id, None)
        mailbox.backend.commit.then(on_committed)

    def fields_of(self, mailbox: Mailbox) -> dict[str, Any]:
        options = declared_in(mailbox.definition).options
        return {} if options is None else {"amqp": options}

    # --- Lifetimes --------------------------------------------------------------------------------

    def set_alarm(self, mailbox: Mailbox, declared: Declared) -> None:
        """Stage an alarm in the open batch, if the queue can need work without a request."""
        now_ms = self.partition.clock.wall_ms()
        due_ms = self._next_check_ms(mailbox, declared, now_ms)
        if due_ms >= NEVER_MS:
            return
        has_earlier_alarm = now_ms < self._alarms_ms.get(mailbox.id, 0) <= due_ms
        if has_earlier_alarm:  # `on_alarm` will set the next one.
            return
        self._clear_alarm(mailbox)
        self._alarms_ms[mailbox.id] = due_ms
        mailbox.backend.put_expiry(due_ms, ExpiryKind.ALARM, pack_u64(mailbox.id))

    def _next_check_ms(self, mailbox: Mailbox, declared: Declared, now_ms: int) -> int:
        """Return when the queue needs `_refresh`: a future time, which can exceed NEVER_MS."""
        due_ms = self._expires_ms(mailbox, declared)
        if _is_kept_by_connections(declared):
            due_ms = min(due_ms, now_ms + 1000 * AMQP_OWNER_WAIT_S)
        if isinstance(mailbox.rules, QueueRules) and mailbox.messages:
            trim_ms = max(now_ms + _MESSAGES_ALARM_MS, mailbox.rules.idle_until_ms)
            due_ms = min(due_ms, trim_ms)
        return max(due_ms, now_ms + 1)

    def _clear_alarm(self, mailbox: Mailbox) -> None:
        due_ms = self._alarms_ms.pop(mailbox.id, 0)
        if due_ms > self.partition.clock.wall_ms():
            mailbox.backend.delete_expiry(due_ms, ExpiryKind.ALARM, pack_u64(mailbox.id))

    def on_alarm(self, mailbox: Mailbox) -> None:
        """Set the next alarm, and refresh the queue in a later iteration."""
        self._clear_alarm(mailbox)
        self.set_alarm(mailbox, declared_in(mailbox.definition))
        self.partition.timers.at(
            0, lambda: spawn(self._refresh(mailbox.address, Ask()), ignore_result)
        )

    def _expires_ms(self, mailbox: Mailbox, declared: Declared) -> int:
        """Return when x-expires ends the queue, unless it is used again."""
        if declared.consumers:
            return NEVER_MS
        used_ms = self._used_ms.get(mailbox.id, self._opened_ms)
        return used_ms + int(declared.get("x-expires", NEVER_MS))

    def _save(self, mailbox: Mailbox, declared: Declared) -> None:
        """Stage the changes of a queue, and count this as a use of it.

        If the queue has lost the owner or the consumers that keep it, stage its removal instead.
        """
        mailboxes = self.partition.mailboxes
        old = declared_in(mailbox.definition)
        has_lost_owner = old.owner != declared.owner  # A queue never gets another owner.
        has_lost_last_consumer = bool(old.consumers) and not declared.consumers
        if has_lost_owner or (has_lost_last_consumer and declared.get("auto_delete")):
            mailboxes.retire(mailbox)
            return
        if declared.get("x-expires"):
            self._used_ms[mailbox.id] = self.partition.clock.wall_ms()
        if isinstance(mailbox.rules, QueueRules):
            mailbox.rules.declared = declared
        elif declared.has_short_lives:
            self._add_rules(mailbox, declared)
            self._queue(mailbox).ask_for_capacity()  # The new rules know no consumer's credit yet.
        self.set_alarm(mailbox, declared)
        if declared != old:
            mailboxes.update(
                mailbox, model.with_declared(mailbox.definition, declared), ignore_result
            )

    async def _commit(self, mailbox: Mailbox) -> None:
        """Wait until the staged changes are durable. If they remove the queue, also unbind it."""
        if mailbox.staged_ops or mailbox.is_removed:
            await wait(mailbox.backend.commit.then)
        if mailbox.is_removed:
            await self._unbind_all(mailbox)

    async def _unbind_all(self, mailbox: Mailbox) -> None:
        """Remove the bindings that lead to a removed mailbox. Waits only for the first attempts."""
        declared = declared_in(mailbox.definition)
        binding = Binding(mailbox.address, declared.birth)
        await gather(
            [partial(self.extension.forget, exchange, binding) for exchange in declared.exchanges]
        )

    async def _refresh(self, address: bytes, ask: Ask) -> Mailbox | None:
        """Return the mailbox of a queue, or None if it does not exist.

        First remove the consumers of closed connections, and the queue itself if it has expired or
        has lost what keeps it.
        """
        mailboxes = self.partition.mailboxes
        if (mailbox := mailboxes.lookup(address)) is None:
            return None
        declared = declared_in(mailbox.definition)
        connections = {declared.owner, *declared.consumers, *dict(declared.turns)}
        closed = await self.extension.find_closed(connections - {"", ask.connection})
        self.partition.check_open()
        # The queue is read again, because it may have changed during the wait.
        if (mailbox := mailboxes.lookup(address)) is None:
            return None
        declared = declared_in(mailbox.definition)
        if closed:
            declared.remove_consumers(closed)
            if declared.owner in closed:
                declared.owner = ""
            self._save(mailbox, declared)
        elif self._expires_ms(mailbox, declared) <= self.partition.clock.wall_ms():
            mailboxes.retire(mailbox)
        if isinstance(mailbox.rules, QueueRules):
            mailbox.rules.trim()
        if mailbox.is_removed:
            await self._commit(mailbox)
            self.partition.check_open()
        return mailboxes.lookup(address)

    # --- Requests ---------------------------------------------------------------------------------

    async def _find(self, request: Request, ask: Ask, *operations: str) -> tuple[Mailbox, Declared]:
        """Return the mailbox and the declaration of a queue, if the client may use it.

        Raises FORBIDDEN without the right for one of `operations`, MAILBOX_NOT_FOUND for a missing
        queue or a wrong owner token, and RESOURCE_LOCKED if another connection owns the queue.
        """
        address = request.argument
        has_token = bool(ask.owner_hash)
        require(request, *(need(each, address, is_owner=has_token) for each in operations))
        await self._refresh(address, ask)
        # As in the gate, a grant replaces the owner token, and a sender needs none. But a token
        # that the client shows must be right, because `require` has trusted it.
        may_omit_token = request.author is not None or "send" in operations
        checks_token = has_token or not may_omit_token
        mailbox = self.partition.mailboxes.find(address, ask.owner_hash if checks_token else None)
        declared = declared_in(mailbox.definition)
        if declared.owner and declared.owner != ask.connection:
            self.extension.check_reachable(declared.owner)
            raise AmqpError(
                Code.RESOURCE_LOCKED, f"cannot obtain exclusive access to locked queue '{ask.name}'"
            )
        return mailbox, declared

    def _count_ready(self, mailbox: Mailbox) -> int:
        """Return how many messages wait for a consumer, after removing those that have expired."""
        if mailbox.backend.next_expiry_ms <= self.partition.clock.wall_ms():
            self.partition.expire_now(mailbox.backend)
            mailbox.backend.commit.then(ignore_result)
        return self._queue(mailbox).count()

    async def declare(self, request: Request, ask: Ask) -> tuple[int, int]:
        """Create a queue or check an existing one. Returns its numbers of messages and consumers.

        A client that may only send to the queue gets zeros.
        """
        is_passive = ask.options is None
        if not is_passive and await self._create_if_missing(request, ask):
            return 0, 0
        mailbox, declared = await self._find(request, ask, "manage", "receive", "send")
        may_manage = _has_grant(request, "manage")
        may_read = may_manage or _has_grant(request, "receive")
        if ask.options is not None:
            _check_redeclaration(declared, ask.name, ask.options)
            if may_manage and _needs_new_author(request, declared):
                declared.author = request.author
        self._save(mailbox, declared)
        counts = self._count_ready(mailbox), declared.consumer_count
        await self._commit(mailbox)
        if ask.owner_hash:  # `_find` has verified the owner token.
            return counts
        is_open_to_all = mailbox.is_owner(b"")
        may_see_counts = may_read if request.author else is_open_to_all
        return counts if may_see_counts else (0, 0)

    async def _create_if_missing(self, request: Request, ask: Ask) -> bool:
        """Create the queue if its address is free, and return whether it was created.

        The mailbox of an agent is left to the core, which creates it after the MAILBOX_NOT_FOUND
        of `_find`.
        """
        address = request.argument
        if await self._refresh(address, ask) is not None:
            return False
        agent = await wait(request.broker.agents.find_mailbox_owner, address.decode())
        self.partition.check_open()
        if agent is not None:
            return False
        if self.partition.mailboxes.lookup(address) is not None:  # Another request was faster.
            return False
        await wait(self._create, request, ask)
        return True

    def _create(self, request: Request, ask: Ask, done: Done) -> None:
        """Check the client's rights, and stage a new queue. `done` follows its commit."""
        address = request.argument
        name_without_token = ask.name.rpartition("~")[0] if ask.owner_hash else ask.name
        declared = Declared(
            options=ask.options,
            name=name_without_token,
            prefix=ask.prefix,
            author=request.author,
            birth=secrets.token_hex(8),
            is_exact=ask.is_exact,
        )
        if declared.get("exclusive"):
            declared.owner = ask.connection
        for each in (need("manage", address), *letter_needs(address, declared)):
            require(request, each)
        # x-delivery-limit does not count the first delivery. Without it, `max_deliver` is 0.
        attempts = declared.get("x-delivery-limit", -1) + 1
        now_ms = self.partition.clock.wall_ms()
        plain = Definition(
            0, now_ms, max_deliver=attempts, owner_hash=ask.owner_hash, retention=UNTIL_ACKED
        )
        with self.partition.durable.commit.atomic():
            definition = model.with_declared(plain, declared)
            mailbox = self.partition.mailboxes.create(address, definition, done, request.account)
            # The group exists from the start, so that other groups cannot empty the queue.
            self._queue(mailbox).create_group()
            self._save(mailbox, declared)
            request.record(model.success_with((0, 0)))

    async def open(self, request: Request, ask: Ask) -> Opened:
        """Open a queue for a new consumer, an inactive consumer that asks again, or one basic.get.

        Only a new consumer sets `ask.consumers`.
        """
        mailbox, declared = await self._find(request, ask, "receive")
        if ask.consumers:
            self._add_consumer(declared, ask, request.account.name if request.author else "")
        is_active = True
        if ask.consumer > 0 and declared.get("x-single-active-consumer"):
            candidate = (ask.connection, ask.consumer)
            if candidate not in declared.turns:
                declared.turns.append(candidate)
            is_active = declared.turns[0] == candidate
        self._save(mailbox, declared)
        is_quorum = declared.get("x-queue-type") == "quorum"
        opened = Opened(
            messages=self._count_ready(mailbox),
            mailbox_id=mailbox.id,
            timeout_ms=declared.get("x-consumer-timeout", 0),
            counts_deliveries=is_quorum or declared.get("x-delivery-limit") is not None,
            is_active=is_active,
            has_limits=mailbox.rules is not None,
        )
        await self._commit(mailbox)
        return opened

    def _add_consumer(self, declared: Declared, ask: Ask, account: str) -> None:
        """Record a connection's new count of consumers, if the other connections permit it."""
        others = {
            each: count for each, count in declared.consumers.items() if each != ask.connection
        }
        is_any_exclusive = EXCLUSIVE in (ask.consumers, *others.values())
        if others and is_any_exclusive:
            self.extension.check_reachable(next(iter(others)))
            raise AmqpError(Code.ACCESS_REFUSED, f"queue '{ask.name}' in exclusive use")
        accounts = (declared.accounts.get(each, "") for each in others)
        is_within_share = has_capacity(account, AMQP_QUEUE_USERS_MAX, len(others), accounts)
        if not is_within_share or len(declared.turns) >= AMQP_QUEUE_USERS_MAX:
            raise error(
                "LIMIT_EXCEEDED",
                reason=f"{AMQP_QUEUE_USERS_MAX} consumers of one queue, or a share of them",
            )
        declared.consumers[ask.connection] = ask.consumers
        if account:
            declared.accounts[ask.connection] = account

    async def cancel(self, request: Request, ask: Ask) -> None:
        """Record that a consumer has ended.

        A connection that has closed sends an empty `Ask`, so that `_refresh` finds its end.
        """
        mailbox = await self._refresh(request.argument, ask)
        if mailbox is None:
            return
        declared = declared_in(mailbox.definition)
        candidate = (ask.connection, ask.consumer)
        declared.turns = [each for each in declared.turns if each != candidate]
        if ask.connection in declared.consumers and ask.consumers:
            declared.consumers[ask.connection] = ask.consumers
        else:
            declared.remove_consumers({ask.connection})
        self._save(mailbox, declared)
        await self._commit(mailbox)

    async def prepare(self, request: Request, ask: Ask) -> int:
        """Prepare a queue for a publication, and return its `max_priority`.

        With `ask.binding`, the queue must be the one for which that binding was made.
        """
        mailbox = self.partition.mailboxes.lookup(request.argument)
        declared = declared_in(mailbox.definition) if mailbox else Declared()
        if ask.binding is not None and ask.binding.birth != declared.birth:
            raise error("MAILBOX_NOT_FOUND", name=ask.name)
        # Without `QueueRules`, the message could expire before a waiting consumer has fetched it.
        is_first_short_life = ask.has_short_life and not declared.has_short_lives
        if mailbox and is_first_short_life and declared.consumers:
            require(request, need("send", request.argument, is_owner=bool(ask.owner_hash)))
            declared.has_short_lives = True
            self._save(mailbox, declared)
            await self._commit(mailbox)
        return declared.max_priority

    async def purge(self, request: Request, ask: Ask) -> tuple[int, int]:
        """Remove up to STEP ready messages.

        Returns their number, and the `until_id` for the next request, or 0 at the end. This id
        spares the messages that arrive during the purge.
        """
        mailbox, _ = await self._find(request, ask, "manage")
        queue = self._queue(mailbox)
        until_id = ask.until_id or mailbox.visible_id
        examined = removed = 0
        for tier in range(TIERS):
            while examined < STEP and (first := queue.first(tier)):
                _, delivery = first
                if delivery.msg_id > until_id:
                    break
                examined += 1
                if queue.discard(delivery, "purged"):
                    removed += 1
        next_until_id = until_id if examined == STEP else 0
        request.record(model.success_with((removed, next_until_id)))
        await self._commit(mailbox)
        return removed, next_until_id

    async def delete(self, request: Request, ask: Ask) -> int:
        """Remove a queue, and return its number of ready messages. A missing queue is no error."""
        if await self._refresh(request.argument, ask) is None:
            require(request, need("manage", request.argument))
            return 0
        mailbox, declared = await self._find(request, ask, "manage")
        count = self._count_ready(mailbox)
        conditions = ask.options or {}
        if "if_unused" in conditions and declared.consumers:
            raise refused(f"queue '{ask.name}' in use")
        if "if_empty" in conditions and count:
            raise refused(f"queue '{ask.name}' not empty")
        with mailbox.backend.commit.atomic():
            if not mailbox.is_removed:
                self.partition.mailboxes.retire(mailbox)
            request.record(model.success_with(count))
        await self._commit(mailbox)
        return count

    async def bind(self, request: Request, ask: Ask) -> None:
        """Bind a queue to an exchange.

        The queue records the exchange first, so that its removal finds all bindings.
        """
        exchange = model.exchange_address(ask.names, ask.exchange)
        require(request, need("subscribe", exchange))
        mailbox, declared = await self._find(request, ask, "manage")
        if mailbox.definition.memory:
            raise refused("a mailbox in memory cannot have bindings")
        if exchange not in declared.exchanges and len(declared.exchanges) >= AMQP_QUEUE_USERS_MAX:
            unused = await self._unused_exchanges(mailbox, declared)
            if not unused:
                raise error(
                    "LIMIT_EXCEEDED", reason=f"{AMQP_QUEUE_USERS_MAX} exchanges of one queue"
                )
            mailbox, declared = await self._find(request, ask, "manage")
            declared.exchanges = [each for each in declared.exchanges if each not in unused]
        if exchange not in declared.exchanges:
            declared.exchanges.append(exchange)
        if not declared.birth:  # Another protocol has created the mailbox.
            declared.birth = secrets.token_hex(8)
        self._save(mailbox, declared)
        # `_commit` would also wait for the exchanges if the queue is removed meanwhile. A new queue
        # with this name could bind during that wait, and the ADD below would replace its binding.
        if mailbox.staged_ops:
            await wait(mailbox.backend.commit.then)
        binding = Binding(
            queue=mailbox.address,
            birth=declared.birth,
            key=ask.keys[0],
            author=request.author,
            account=request.account.name,
            is_limited=declared.get("x-overflow") == "reject-publish",
            max_priority=declared.max_priority,
            arguments=ask.arguments,
        )
        await model.call(self.port, "ADD", exchange, Ask(ask.exchange, binding=binding), object)
        if mailbox.is_removed:  # The removal may have reached the exchange before this binding.
            await self._unbind_all(mailbox)

    async def _unused_exchanges(self, mailbox: Mailbox, declared: Declared) -> set[bytes]:
        """Return the recorded exchanges that have no binding for the queue."""
        # This REMOVE matches nothing, but its reply tells whether the queue has other bindings.
        probe = Ask(keys=[_NO_KEY], binding=Binding(mailbox.address, declared.birth))
        unused = set()
        for exchange in declared.exchanges:
            has_bindings = await model.call(self.port, "REMOVE", exchange, probe, bool)
            if not has_bindings:
                unused.add(exchange)
        return unused

    async def unbind(self, request: Request, ask: Ask) -> None:
        """Remove one binding. Its exchange stays recorded until `bind` needs the place."""
        mailbox, declared = await self._find(request, ask, "manage")
        exchange = model.exchange_address(ask.names, ask.exchange)
        binding = Binding(mailbox.address, declared.birth)
        removal = Ask(keys=ask.keys, binding=binding, arguments=ask.arguments)
        await model.call(self.port, "REMOVE", exchange, removal, bool)


def _is_kept_by_connections(declared: Declared) -> bool:
    """Whether the end of a connection can end the queue, or start the time of its x-expires."""
    if declared.owner:
        return True
    if not declared.consumers:
        return False
    return bool(declared.get("auto_delete") or declared.get("x-expires"))


def _has_grant(request: Request, operation: str) -> bool:
    """Whether the client's grants permit an operation on the queue of its request."""
    needs = [need(operation, request.argument)]
    return request.refusal(needs) is None


def _check_redeclaration(declared: Declared, name: str, options: model.Options) -> None:
    """Raise an AmqpError if the options differ from the queue's. `exclusive` has its own code."""
    if options.get("exclusive") != declared.get("exclusive"):
        raise AmqpError(Code.RESOURCE_LOCKED, f"inequivalent arg 'exclusive' for queue '{name}'")
    declared.check_same(options, f"queue '{name}'")


def _needs_new_author(request: Request, declared: Declared) -> bool:
    """Whether the queue moves dead letters, but has no author with the rights for this."""
    needs = letter_needs(request.argument, declared)
    if not needs:
        return False
    if declared.author is None:
        return True
    return request.broker.access.refusal(declared.author, needs) is not None
