/**
 * The messages that one consumer has fetched and not acknowledged yet: a state machine with explicit time, no IO.
 *
 * A message is *in flight* from the FETCH that delivered it until its acknowledgement is durable or the consumer returned it to
 * the group. It passes three states: buffered, in progress (the program handles it), handled. With `autoAck: false`, it is
 * *kept* instead of handled, until the program acknowledges it. After an acknowledgement without a reply, it is *reported*.
 *
 * The consumer holds only messages that its workers can start soon, because other members of the group could start them now.
 * The *window* is the number of messages that the workers handle in SOON_S, calculated from the slowest of the latest messages.
 * So slow work is fetched one by one, and fast work in batches. From the first message with a time limit or a rate limit on, the
 * window is one message for each worker. mq9/client/consumers/inflight.py explains all rules.
 */

import type { Lease } from "./leases.js";
import type { Message } from "./message.js";
import { EARLIER_S, mustNotWait, timeLimitS } from "./time-limits.js";

const SOON_S = 0.25; // a person does not notice this delay, and a fetch takes about 1 % of it
export const STALLED_S = 1;
const DECAY = 0.8; // after a slow message, the window grows again by a quarter with each fast one
const BURST_MESSAGES = 16; // within BURST_S: for so many, the reply to a FETCH is cheaper than a window
const BURST_S = 0.005;
const AFTER_BURST_S = 1;
const PENDING_ACKS_MAX = 2000; // of messages, except those of the current window

/** A message that goes back to the group. */
export type Returned = { fence: string; msgId: number };

/** The messages in flight of one consumer. All times are in seconds of one monotonic clock. */
export class InflightMessages {
  readonly reported = new Map<number, Message>(); // acknowledged, but the broker has not confirmed it
  /** The messages in progress that wait for subtasks in this mailbox. They occupy no worker. */
  parents = 0;
  #limit: number;
  #isUnbuffered = false; // since a message that must not wait
  readonly #leases = new Map<number, Lease>(); // of every message in flight
  readonly #firstFences = new Map<number, string>(); // of the messages that continue under a new lease
  #buffer: Message[] = [];
  readonly #startedS = new Map<number, number>(); // the messages in progress
  readonly #handled = new Map<number, Message>(); // not acknowledged yet, in order
  readonly #kept = new Set<number>(); // the program will acknowledge these messages itself
  readonly #finished = new Map<number, number>(); // msgId -> createTimeMs; see `onAckRejected`
  readonly #acknowledged = new Set<number>(); // since the last FETCH was sent, whose reply may still contain them
  #slowestS = SOON_S; // time for one message; until the first one is handled, assume slow work
  #arrivals = { sinceS: 0, count: 0 };
  #batchesUntilS = 0;
  #waitingSinceS = 0; // when the workers last kept up, or when the buffer was last empty

  /** `limit` is the largest window. `workers` handle messages at the same time. */
  constructor(
    limit: number,
    readonly workers: number,
  ) {
    this.#limit = Math.max(limit, workers);
  }

  // --- Fetching -------------------------------------------------------------------------------------------------

  /** How many messages may be buffered or in progress. */
  get window(): number {
    if (this.parents) return this.workers + this.parents;
    const soon =
      this.#slowestS > 0 ? Math.trunc((this.workers * SOON_S) / this.#slowestS) : this.#limit;
    return Math.min(this.#limit, Math.max(this.workers, soon));
  }

  /** How many messages are buffered or in progress. */
  get unfinishedCount(): number {
    return this.#buffer.length + this.#startedS.size;
  }

  get isEmpty(): boolean {
    return !this.#leases.size;
  }

  /** How many of them have not arrived in this window. */
  outside(window: object): number {
    const msgIds = [...this.#buffer.map(({ msgId }) => msgId), ...this.#startedS.keys()];
    return msgIds.filter((msgId) => this.#leases.get(msgId)?.window !== window).length;
  }

  /** Whether messages must not wait, or have recently arrived in a burst. Then a busy consumer has no window. */
  needsFetch(nowS: number): boolean {
    return this.#isUnbuffered || this.parents > 0 || nowS < this.#batchesUntilS;
  }

  /** How many messages to fetch: if the consumer fetches ahead, none until half of the window is free. */
  fetchSize(): number {
    if (this.#handled.size + this.#kept.size >= PENDING_ACKS_MAX) return 0;
    const window = this.window;
    const free = window - this.unfinishedCount;
    return free > 0 && (window === this.workers + this.parents || 2 * free >= window) ? free : 0;
  }

  /** The reply to this FETCH cannot contain messages that were acknowledged before. */
  onFetchSent(): void {
    this.#acknowledged.clear();
  }

  /** Buffer the new messages of a FETCH reply and return them. The others continue under the new lease. */
  add(messages: Message[], lease: Lease, nowS: number): Message[] {
    if (nowS - this.#arrivals.sinceS > BURST_S) this.#arrivals = { sinceS: nowS, count: 0 };
    this.#arrivals.count += messages.length;
    if (this.#arrivals.count >= BURST_MESSAGES) this.#batchesUntilS = nowS + AFTER_BURST_S;
    const added: Message[] = [];
    for (const message of messages) {
      const { msgId } = message;
      if (!this.#isUnbuffered && mustNotWait(message)) {
        this.#isUnbuffered = true;
        this.#limit = this.workers;
      }
      if (this.#acknowledged.has(msgId) && !lease.outcome) continue; // a window gets no message whose ACK has arrived
      this.repeatReported(msgId);
      const old = this.#leases.get(msgId);
      old?.unfinished.delete(msgId);
      if (old && !this.#firstFences.has(msgId)) this.#firstFences.set(msgId, old.fence);
      if (this.#kept.delete(msgId) || !old) added.push(message);
      this.#leases.set(msgId, lease);
      if (!this.#handled.has(msgId)) lease.unfinished.add(msgId);
    }
    if (!this.#buffer.length) this.#waitingSinceS = nowS;
    this.#buffer.push(...added);
    return added;
  }

  /** Whether a message has arrived again because of its time limit, while the program still has the earlier attempt. */
  isNextAttempt(message: Message, nowS: number): boolean {
    const lease = this.#startedS.has(message.msgId) ? this.#leases.get(message.msgId) : undefined;
    return lease !== undefined && nowS >= lease.arrivedS + timeLimitS(message) - EARLIER_S;
  }

  /** The lease of a message in flight. */
  leaseOf(msgId: number): Lease | undefined {
    return this.#leases.get(msgId);
  }

  /** Whether the lease of this message belongs to a later attempt, which the end of this one must not change. */
  isReplaced({ msgId, fence }: Message): boolean {
    const lease = this.#leases.get(msgId);
    return (
      lease !== undefined &&
      Boolean(fence) &&
      fence !== lease.fence &&
      fence !== this.#firstFences.get(msgId)
    );
  }

  // --- Handling -------------------------------------------------------------------------------------------------

  /** The next buffered message whose lease is valid. It is now in progress. */
  next(nowS: number): Message | undefined {
    for (let message = this.#buffer.shift(); message; message = this.#buffer.shift()) {
      const lease = this.#leases.get(message.msgId);
      if (lease && lease.endS > nowS) {
        this.#startedS.set(message.msgId, nowS);
        const workersKeepUp = this.#buffer.length < 2 * this.window;
        if (workersKeepUp) this.#waitingSinceS = nowS;
        return message;
      }
      this.remove(message.msgId);
    }
    return undefined;
  }

  get isBuffering(): boolean {
    return this.#buffer.length > 0;
  }

  /** Whether buffered messages wait because the workers have not kept up for too long. */
  isStalled(nowS: number): boolean {
    return this.#buffer.length > 0 && nowS - this.#waitingSinceS >= STALLED_S;
  }

  /** If the workers have not kept up for too long, forget the buffered messages. */
  stopWaiting(nowS: number): Returned[] {
    if (!this.isStalled(nowS)) return [];
    this.#slowestS = Math.max(this.#slowestS, nowS - this.#waitingSinceS);
    return this.clearBuffer();
  }

  /** The program has handled a message. Returns false if the message was lost meanwhile. */
  onHandled(message: Message, nowS: number): boolean {
    if (this.isReplaced(message)) return false;
    this.#measure(message.msgId, nowS);
    const lease = this.#leases.get(message.msgId);
    if (!lease) return false;
    lease.unfinished.delete(message.msgId);
    this.#kept.delete(message.msgId);
    if (!this.reported.has(message.msgId)) this.#handled.set(message.msgId, message);
    return true;
  }

  /** The subject that acknowledges a message in progress without a reply, if its lease is certainly valid on this connection. */
  outcomeOf(msgId: number, generation: number, nowS: number): string | undefined {
    const lease = this.#startedS.has(msgId) ? this.#leases.get(msgId) : undefined;
    return lease?.generation === generation && lease.endS > nowS ? lease.outcome : undefined;
  }

  /** The acknowledgement of a handled message is sent, and has no reply. */
  onReported(message: Message): void {
    this.#handled.delete(message.msgId);
    this.reported.set(message.msgId, message);
  }

  /** The broker may have missed this acknowledgement: it is pending again. */
  repeatReported(msgId: number): void {
    const message = this.reported.get(msgId);
    if (message) this.#handled.set(msgId, message);
    this.reported.delete(msgId);
  }

  get hasPendingAcks(): boolean {
    return this.#handled.size > 0;
  }

  /** The program has finished with a message, and will acknowledge it itself. */
  onKept(msgId: number, nowS: number): void {
    this.#measure(msgId, nowS);
    if (this.#leases.has(msgId) && !this.#handled.has(msgId)) this.#kept.add(msgId);
  }

  /** The message goes back to the group. Returns its fencing token, or undefined if it was lost or acknowledged before. */
  onReturned(msgId: number, nowS: number): string | undefined {
    if (this.reported.has(msgId)) return undefined;
    this.#measure(msgId, nowS);
    const lease = this.#leases.get(msgId);
    this.remove(msgId);
    return lease?.fence;
  }

  /** A worker is free again. */
  #measure(msgId: number, nowS: number): void {
    const startedS = this.#startedS.get(msgId);
    if (startedS === undefined) return;
    this.#startedS.delete(msgId);
    this.#slowestS = Math.max(nowS - startedS, this.#slowestS * DECAY);
  }

  /** The messages that are handled and not acknowledged, by their leases. */
  pendingAcks(): Map<Lease, Message[]> {
    const batches = new Map<Lease, Message[]>();
    for (const message of this.#handled.values()) {
      const lease = this.#leases.get(message.msgId) as Lease;
      const batch = batches.get(lease);
      if (batch) batch.push(message);
      else batches.set(lease, [message]);
    }
    return batches;
  }

  /** The acknowledgements are durable, or the broker has finally rejected them. */
  onAcknowledged(msgIds: number[]): void {
    for (const msgId of msgIds) {
      this.remove(msgId);
      this.#acknowledged.add(msgId);
    }
  }

  /**
   * The lease had ended, for example because the broker crashed shortly after the delivery. If the broker delivers the message
   * again, a worker must get it, unless `isFinished`.
   */
  onAckRejected(message: Message, isFinished: boolean): void {
    this.remove(message.msgId);
    if (isFinished) this.#finished.set(message.msgId, message.createTimeMs);
    if (this.#finished.size > PENDING_ACKS_MAX)
      this.#finished.delete(this.#finished.keys().next().value as number);
  }

  /** Whether this consumer has handled the message before, and needs only to acknowledge it again. */
  isFinished(message: Message): boolean {
    const createTimeMs = this.#finished.get(message.msgId);
    this.#finished.delete(message.msgId);
    return createTimeMs === message.createTimeMs;
  }

  /** Forget a message, for example because it is lost. The broker may deliver it again. */
  remove(msgId: number): void {
    this.#leases.get(msgId)?.unfinished.delete(msgId);
    this.#firstFences.delete(msgId);
    for (const messages of [this.#leases, this.#startedS, this.#handled, this.reported, this.#kept])
      messages.delete(msgId);
  }

  /** Another worker has the message, or will get it. Returns whether it is in progress here. */
  onLost(msgId: number): boolean {
    const isInProgress = this.#startedS.has(msgId);
    this.#buffer = this.#buffer.filter((message) => message.msgId !== msgId);
    this.remove(msgId);
    return isInProgress;
  }

  // --- Returning messages to the group --------------------------------------------------------------------------

  /** Forget the buffered messages. */
  clearBuffer(): Returned[] {
    return this.#forget(this.#buffer.splice(0).map((message) => message.msgId));
  }

  /** If messages must not wait, forget the buffered ones for which no worker is free. */
  clearSurplus(): Returned[] {
    if (!this.#isUnbuffered) return [];
    return this.#forget(
      this.#buffer
        .splice(Math.max(0, this.workers + this.parents - this.#startedS.size))
        .map((message) => message.msgId),
    );
  }

  /** Forget the messages that were handed out, and are neither handled nor returned. */
  clearUnfinished(): Returned[] {
    return this.#forget([...this.#startedS.keys(), ...this.#kept]);
  }

  #forget(msgIds: number[]): Returned[] {
    // A message without a lease was delivered again after a failure of the broker, and acknowledged meanwhile.
    const returned = msgIds.filter((msgId) => this.#leases.has(msgId));
    const fences = returned.map((msgId) => ({
      msgId,
      fence: this.#leases.get(msgId)?.fence ?? "",
    }));
    for (const msgId of msgIds) this.remove(msgId);
    return fences;
  }
}
