/**
 * Acknowledges the handled messages of one consumer, in batches.
 *
 * The messages that are handled within ACK_DELAY_MS share a request and an fsync. While the broker is not available, the
 * acknowledgements wait, and the consumer stops fetching when too many of them wait (inflight.ts).
 *
 * A message of a window has a subject of its own for this, so its acknowledgement is sent at once, and has no reply. The sender
 * *confirms* such acknowledgements together: after CONFIRM_MS, or when there are many. If the connection breaks before, it sends
 * them again as ordinary ones.
 */

import type { CommandClient } from "./commands.js";
import { DeliveryLost, Mq9Error, unavailable } from "./errors.js";
import type { InflightMessages } from "./inflight.js";
import { type Lease, nowS } from "./leases.js";
import { ACKNOWLEDGED, type Message } from "./message.js";
import { Backoff, Event, TIMER_MAX_MS } from "./retry.js";

const ACK_DELAY_MS = 10;
const CONFIRM_MS = 500;
const CONFIRM_TIMEOUT_MS = 2000; // shorter than a lease survives its connection, because a confirmation has no fencing token
const REPORTED_MAX = 200; // acknowledgements that are not confirmed

interface Waiter {
  promise: Promise<boolean>;
  settle(result: boolean | Mq9Error): void;
}

/** Sends the acknowledgements of one consumer, and wakes the callers of `wait`. */
export class AckSender {
  readonly #hasWork = new Event();
  readonly #isFinishing = new Event();
  readonly #ended = new Event(); // of `run`
  readonly #waiters = new Map<number, Waiter>(); // by message
  readonly #unanswered: [Lease, Message[]][] = []; // the broker recognizes only the same batch again
  #timer?: ReturnType<typeof setTimeout>; // for the next confirmation
  #mustConfirm = false;

  /** `onCapacity` is called when the consumer may fetch more messages. */
  constructor(
    private readonly client: CommandClient,
    private readonly inflight: InflightMessages,
    private readonly onCapacity: () => void,
  ) {}

  /** Acknowledge a handled message. If the caller will `wait`, it needs a reply. Returns false if the message is lost. */
  add(message: Message, needsReply: boolean): boolean {
    const { inflight, client } = this;
    const outcome =
      needsReply || this.#isFinishing.isSet
        ? ""
        : inflight.outcomeOf(message.msgId, client.generation, nowS());
    if (!inflight.onHandled(message, nowS())) return false;
    if (outcome && client.report(outcome)) {
      inflight.onReported(message);
      this.#timer ??= setTimeout(() => this.#confirmSoon(), CONFIRM_MS);
      if (inflight.reported.size >= REPORTED_MAX) this.#confirmSoon();
    } else if (inflight.reported.has(message.msgId)) {
      this.#confirmSoon();
    } else {
      this.wake();
    }
    return true;
  }

  /** An acknowledgement is pending. */
  wake(): void {
    this.#hasWork.set();
  }

  #confirmSoon(): void {
    this.#mustConfirm = true;
    this.wake();
  }

  /** Wait until a handled message is acknowledged. Returns false if another worker gets it. */
  wait(msgId: number): Promise<boolean> {
    let waiter = this.#waiters.get(msgId);
    if (!waiter) {
      const { promise, resolve, reject } = Promise.withResolvers<boolean>();
      const settle: Waiter["settle"] = (result) =>
        typeof result === "boolean" ? resolve(result) : reject(result);
      waiter = { promise, settle };
      this.#waiters.set(msgId, waiter);
    }
    return waiter.promise;
  }

  /** Send acknowledgements until `finish` is called. */
  async run(): Promise<void> {
    let backoff = new Backoff();
    while (!this.#isFinishing.isSet) {
      await this.#hasWork.wait();
      await this.#isFinishing.wait(ACK_DELAY_MS);
      this.#hasWork.clear();
      try {
        while (!this.#isFinishing.isSet && (await this.#sendBatch())) backoff = new Backoff();
      } catch (failure) {
        this.client.logger.warn(`cannot acknowledge messages: ${failure}; retrying`);
        await this.#isFinishing.wait(backoff.next());
        this.#hasWork.set();
      }
    }
    this.#ended.set();
  }

  /** Acknowledge what is handled. If the broker does not respond, it delivers these messages again. */
  async finish(): Promise<void> {
    const timeoutMs = Math.min(this.client.timeoutMs, TIMER_MAX_MS);
    const endMs = performance.now() + timeoutMs;
    this.#isFinishing.set();
    this.wake();
    await this.#ended.wait(timeoutMs); // two acknowledgements of one message would look like a lost message
    clearTimeout(this.#timer);
    const leftMs = () => Math.max(1, endMs - performance.now());
    try {
      if (!this.#ended.isSet) throw unavailable("the broker does not reply");
      await this.#confirm(leftMs());
      while (await this.#sendBatch(leftMs()));
    } catch (failure) {
      this.client.logger.warn(
        `the last acknowledgements have no reply, so messages may come again: ${failure}`,
      );
    }
    this.#settle(
      [...this.#waiters.keys()],
      unavailable("the consumer ended before the acknowledgement"),
    );
  }

  /** Wait until the acknowledgements without a reply are durable. Those that are not confirmed are pending again. */
  async #confirm(timeoutMs: number): Promise<void> {
    clearTimeout(this.#timer);
    this.#timer = undefined;
    this.#mustConfirm = false;
    const { inflight, client } = this;
    const messages = [...inflight.reported.values()];
    const msgIds = messages.map(({ msgId }) => msgId);
    const leases = msgIds.map((msgId) => inflight.leaseOf(msgId) as Lease);
    // A broker that was restarted replies too, but knows nothing of these deliveries.
    const isSameConnection = () =>
      leases.every(({ generation }) => generation === client.generation);
    try {
      if (!leases[0] || !isSameConnection()) return;
      await client.settle(leases[0].mailAddress, leases[0].groupName, msgIds, { timeoutMs });
      if (isSameConnection()) this.#onAcknowledged(messages, true);
    } catch {
      // For example, another broker has the mailbox, and does not know all acknowledgements.
    } finally {
      for (const msgId of msgIds) inflight.repeatReported(msgId);
    }
  }

  /** Acknowledge what is handled; false if that is nothing. Throws an error if a retry may help. */
  async #sendBatch(timeoutMs?: number): Promise<boolean> {
    if (this.#mustConfirm) await this.#confirm(timeoutMs ?? CONFIRM_TIMEOUT_MS);
    const batches = this.#unanswered.length
      ? this.#unanswered.splice(0)
      : [...this.inflight.pendingAcks()];
    const results = await Promise.allSettled(
      batches.map(([lease, messages]) => this.#acknowledge(lease, messages, timeoutMs)),
    );
    for (const result of results) {
      if (result.status === "rejected") throw result.reason;
    }
    this.onCapacity();
    return batches.length > 0;
  }

  /** Acknowledge messages of one lease. Throws an error if a retry may help. */
  async #acknowledge(lease: Lease, messages: Message[], timeoutMs?: number): Promise<void> {
    const msgIds = messages.map((message) => message.msgId);
    let result: boolean | Mq9Error = true;
    try {
      await this.client.settle(lease.mailAddress, lease.groupName, msgIds, {
        fence: lease.fence || undefined,
        timeoutMs,
      });
    } catch (failure) {
      if (failure instanceof DeliveryLost) {
        if (messages.length > 1) {
          // Some of them may still be leased.
          await Promise.all(
            messages.map((message) => this.#acknowledge(lease, [message], timeoutMs)),
          );
          return;
        }
        const [message] = messages as [Message];
        if ((this.inflight.leaseOf(message.msgId) ?? lease) !== lease) return; // it has arrived again: the next batch has it
        this.inflight.onAckRejected(message, !this.#waiters.has(message.msgId));
        this.#settle(msgIds, false);
        return;
      }
      if (!(failure instanceof Mq9Error) || failure.retryable) {
        this.#unanswered.push([lease, messages]);
        throw failure;
      }
      result = failure;
    }
    this.#onAcknowledged(messages, result);
  }

  #onAcknowledged(messages: Message[], result: boolean | Mq9Error): void {
    const msgIds = messages.map((message) => message.msgId);
    this.inflight.onAcknowledged(msgIds);
    if (result === true) for (const message of messages) message.setSource(ACKNOWLEDGED);
    this.#settle(msgIds, result);
  }

  /** Wake the callers of `wait` for these messages. */
  #settle(msgIds: number[], result: boolean | Mq9Error): void {
    for (const msgId of msgIds) {
      this.#waiters.get(msgId)?.settle(result);
      this.#waiters.delete(msgId);
    }
  }
}
