/**
 * Reads a mailbox continuously as a member of a consumer group: fetches ahead, hands out messages, keeps their leases,
 * acknowledges them, and survives reconnects. Delivery is at least once: the broker delivers an unacknowledged message again, to
 * this consumer or to another member of the group.
 */

import { AckSender } from "./acks.js";
import type { AckOptions, CommandClient, FetchOptions } from "./commands.js";
import { isInFunction } from "./context.js";
import { CONCURRENCY } from "./defaults.js";
import { DeliveryLost, Forbidden, invalidRequest, Mq9Error, RequestError } from "./errors.js";
import { InflightMessages, type Returned, STALLED_S } from "./inflight.js";
import { Lease, type LeaseKeeper, nowS } from "./leases.js";
import type { Address, Message, NackOptions } from "./message.js";
import { type Refusal, refusing } from "./missing-keys.js";
import { isPattern, Pattern } from "./pattern.js";
import type { ReplayOptions } from "./replay/machine.js";
import { Backoff, Event } from "./retry.js";
import { checkSealOptions, refusal } from "./sealing.js";
import { FETCH_MESSAGES_MAX, Window } from "./window.js";
import type { StartOptions } from "./wire.js";
import { Workers, type WorkFunction } from "./workers.js";

export const GROUP_DEFAULT = "default";
/** @internal */
export const WAIT_MS = 5000; // of a FETCH; after it, an idle consumer waits with a window
const EMPTY_WAIT_MS = 500; // the same with `untilEmpty`
/** @internal */
export const FETCH_AHEAD_MAX = 250; // with 100, a message costs the broker and the client a fifth more time
const UNNOTICED_MS = 3000; // a program that calls `wait` later than this has not noticed the error
const NEXT_ATTEMPT_DELAY_MS = 200; // a message waits this long if the function for its previous attempt has not ended
const CLOSE_DELAY_MS = 100; // a returned message waits until the connection is closed, so that its FETCH does not get it again

/** The options of a consumer. */
export interface ConsumeOptions extends StartOptions {
  /** Each message goes to one member of this group: "default". */
  groupName?: string;
  /** The group starts again. */
  forceDeliver?: boolean;
  /** The tags apply to the whole group: other messages count neither for lag nor retention. */
  fixedTags?: boolean;
  /** Another member gets the messages of a program that does not respond for this time: that of the mailbox, or 30 000. */
  ackWaitMs?: number;
  /** Acknowledge when the loop requests the next message, or when the function returns: true. */
  autoAck?: boolean;
  /** The maximum number of messages fetched ahead: 250. Slow work is fetched one by one. */
  numMsgs?: number;
  /** How long one FETCH waits for messages: 5000. */
  maxWaitMs?: number;
  /** Messages that are not sealed become dead letters, like those that the client cannot open: false. */
  sealedOnly?: boolean;
  /** End when the group has no more messages, for example in a program that a webhook wakes: false. */
  untilEmpty?: boolean;
}

export interface WorkOptions extends ConsumeOptions, ReplayOptions {
  /** How many calls of the function run at the same time. By default 1, and a parent whose subtasks are blocked does not count. */
  concurrency?: number;
  /**
   * By default, the function gets the content of a message by reference, up to 256 MiB. With false, its input is always
   * undefined, and it reads `task.message.open()`.
   */
  loadInput?: boolean;
  /** After the first part of live output, parts wait up to 100 ms to share a request: true. */
  batchOutput?: boolean;
  /** The name of the agent for spans, if the mailbox belongs to one. @internal */
  agentName?: string;
}

/**
 * A reader of one mailbox, or of all mailboxes of a pattern. `Client.consume` and `Client.work` create it.
 *
 * Leaving a `for await` loop stops the consumer. The current message is then acknowledged only if the program called
 * `message.ack()`, because the consumer cannot know whether it was handled.
 */
export class Consumer implements AsyncIterable<Message> {
  /** The number of messages that the program has handled. */
  processedCount = 0;
  isRunning = false;
  /** @internal */
  readonly mailAddress: string;
  /** @internal */
  readonly autoAck: boolean;
  readonly #options: ConsumeOptions & Pick<FetchOptions, "worker">;
  readonly #groupName: string;
  readonly #inflight: InflightMessages;
  readonly #acks: AckSender;
  readonly #workers?: Workers;
  readonly #pattern?: Pattern;
  #parent?: Consumer; // the consumer of the pattern that has started this one
  readonly #turns = new Set<Consumer>(); // in a loop over a pattern: the members that may have a message, the next one first
  #current: Consumer = this; // has the message of the loop
  readonly #unhandled: Record<"release" | "retry", Returned[]> = { release: [], retry: [] }; // by outcome
  readonly #hasMessages = new Event(); // also set at the end, as is the next one
  readonly #hasCapacity = new Event();
  readonly #isCancelled = new Event();
  readonly #ended = new Event();
  readonly #fetching = new AbortController();
  #returned: Promise<void> | undefined; // a drain and its deadline wait for the same requests
  #isStopping = false;
  #hasFetched = false;
  /**
   * Whether the reply to the last FETCH is missing: it may have leased messages to this connection.
   */
  #isReplyMissing = false;
  #window?: Window;
  #failure?: Mq9Error;
  #isWatched = false; // the program waits for the end, or has stopped the consumer
  #running?: Promise<void>; // ends later than the workers: when the last FETCH has its response

  /** @internal */
  constructor(
    private readonly client: CommandClient,
    private readonly keeper: LeaseKeeper,
    mailAddress: Address,
    options: WorkOptions,
    work: WorkFunction | undefined,
    private readonly onStart: (consumer: Consumer) => void,
  ) {
    const { concurrency = CONCURRENCY, numMsgs = FETCH_AHEAD_MAX } = options;
    if (!(numMsgs >= 1 && concurrency >= 1))
      throw invalidRequest("numMsgs and concurrency must be at least 1");
    checkSealOptions(options, "sealedOnly");
    if (options.sealedOnly) client.sealer.requireKeys();
    this.mailAddress = String(mailAddress);
    this.autoAck = options.autoAck ?? true;
    this.#groupName = options.groupName || GROUP_DEFAULT;
    this.#inflight = new InflightMessages(Math.min(numMsgs, FETCH_MESSAGES_MAX), concurrency);
    this.#acks = new AckSender(client, this.#inflight, () => this.#hasCapacity.set());
    if (work)
      this.#workers = new Workers(client, this, work, { ...options, groupName: this.#groupName });
    this.#options = { ...options, worker: this.#workers?.description };
    if (!isPattern(this.mailAddress)) return;
    this.#pattern = new Pattern(
      client,
      this.mailAddress,
      Boolean(options.untilEmpty),
      (address) => {
        const member = new Consumer(client, keeper, address, options, work, onStart);
        member.#parent = this;
        return member;
      },
    );
  }

  // --- Starting and stopping ------------------------------------------------------------------------------------

  /** Start to fetch, and to run the function if there is one. @internal */
  start(): void {
    if (this.#running || this.#isStopping) return;
    this.isRunning = true;
    this.#running = this.#pattern ? this.#follow(this.#pattern) : this.#run();
    this.onStart(this);
  }

  async *[Symbol.asyncIterator](): AsyncGenerator<Message, void, void> {
    if (this.#workers)
      throw invalidRequest("the function gets the messages; use consume for a loop");
    this.start();
    try {
      const next = () => (this.#pattern ? this.#nextOfMembers() : this.nextMessage());
      for (let message = await next(); message; message = await next()) {
        yield message;
        // The loop has requested the next message, so the current one is handled.
        this.#current.onHandled(message);
      }
      if (this.#failure) throw this.#failure;
    } finally {
      await this.stop();
    }
  }

  /** Wait until the consumer has ended. If an error ended it, rejects with this error. */
  async wait(): Promise<void> {
    this.#isWatched = true;
    await this.#ended.wait();
    if (this.#failure) throw this.#failure;
  }

  /** Whether it runs a function for one mailbox. @internal */
  get isWorker(): boolean {
    return this.#workers !== undefined && !this.#pattern;
  }

  /** Wait for the end, and return its error. Unlike with `wait`, the program has not noticed the error then. @internal */
  async outcome(): Promise<Mq9Error | undefined> {
    await this.#ended.wait();
    return this.#failure;
  }

  /**
   * Finish the running work, then stop.
   *
   * The consumer fetches no more messages and returns the buffered ones to the group. It waits until the function (or the body
   * of the loop) has finished its current messages, and acknowledges them. In the body of the loop, use `break` instead. If the
   * function itself calls `drain`, it does not wait for itself. A task with steps goes to another worker before its next step.
   * If there is none, this worker continues the task for up to 30 s.
   */
  async drain(): Promise<void> {
    this.#isWatched = true;
    this.#stopFetching();
    this.#unhandled.release.push(...this.#inflight.clearBuffer());
    this.#workers?.drain();
    if (this.#running && !(this.#workers && isInFunction())) await this.#ended.wait();
  }

  /** Stop now: abort the function, acknowledge the handled messages, return all others. Further calls have no effect. */
  async stop(): Promise<void> {
    this.#isWatched = true;
    this.#stopFetching();
    this.#isCancelled.set();
    if (this.#running) await this.#ended.wait();
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.stop();
  }

  /** Stop because the client closes. Returned messages wait until then, so that a waiting FETCH does not get them. @internal */
  async close(): Promise<void> {
    await this.stop();
    this.#fetching.abort();
    await this.#running;
    this.#returned ??= this.#returnUnhandled(CLOSE_DELAY_MS);
    await this.#returned;
  }

  #stopFetching(): void {
    this.#isStopping = true;
    this.#hasMessages.set();
    this.#hasCapacity.set();
    this.#window?.wake();
    this.#pattern?.drain();
    this.#requestTurn();
  }

  async #follow(pattern: Pattern): Promise<void> {
    await pattern.follow().catch((failure) => this.#onFailure(failure));
    this.#stopFetching();
    await pattern.finish(this.#isCancelled);
    this.isRunning = false;
    this.#ended.set();
  }

  async #run(): Promise<void> {
    const fetching = this.#fetchMessages();
    void this.#acks.run();
    await Promise.race([
      this.#workers?.run() ?? this.#isCancelled.wait(),
      this.#isCancelled.wait(),
    ]);
    this.#stopFetching();
    this.#unhandled.release.push(...this.#inflight.clearBuffer());
    // A loop may have ended because it failed. Then the attempt must count, or the message returns for ever.
    this.#unhandled[this.#workers ? "release" : "retry"].push(...this.#inflight.clearUnfinished());
    this.#workers?.stop();
    await this.#acks.finish();
    this.isRunning = false;
    this.#ended.set();
    await fetching;
  }

  // --- Fetching -------------------------------------------------------------------------------------------------

  /** Fetch until the consumer stops, then return the messages that no worker has handled. */
  async #fetchMessages(): Promise<void> {
    await this.#fetchUntilStopped();
    if (this.#fetching.signal.aborted) return;
    await this.#returnUnhandled();
    await this.#ended.wait();
    if (!this.#fetching.signal.aborted) await this.#returnUnhandled();
  }

  async #fetchUntilStopped(): Promise<void> {
    let backoff = new Backoff();
    let windowLeaseMs: number | undefined; // if the last FETCH has probably found the last messages
    while (!this.#isStopping) {
      // Other members of the group can have the buffered messages if the workers do not keep up.
      this.#unhandled.release.push(
        ...this.#inflight.stopWaiting(nowS()),
        ...this.#inflight.clearSurplus(),
      );
      await this.#returnUnhandled();
      if (this.#isStopping) return;
      const count = this.#inflight.fetchSize();
      if (!count) {
        // Wait until a worker takes a message, or until the buffered messages have waited too long.
        this.#hasCapacity.clear();
        await this.#hasCapacity.wait(this.#inflight.isBuffering ? STALLED_S * 1000 : undefined);
        continue;
      }
      try {
        const leaseMs = windowLeaseMs;
        windowLeaseMs = undefined;
        if (leaseMs && !this.#options.untilEmpty) await this.#useWindow(leaseMs);
        else windowLeaseMs = await this.#fetch(count);
        backoff = new Backoff();
      } catch (failure) {
        if (!(failure instanceof Mq9Error)) return; // the client closes
        if (!failure.retryable) {
          this.#onFailure(failure);
          return;
        }
        this.client.logger.warn(`consumer of ${this.mailAddress}: ${failure}; retrying`);
        this.#hasCapacity.clear();
        await this.#hasCapacity.wait(backoff.next());
      }
    }
  }

  /** Fetch up to `count` messages. If a window should get the next ones, returns the length of their lease. */
  async #fetch(count: number): Promise<number | undefined> {
    this.#inflight.onFetchSent();
    const wasIdle = this.#inflight.isEmpty;
    const hold = !this.#isReplyMissing;
    this.#isReplyMissing = true;
    const { messages, leaseMs } = await this.client.fetchLeased(this.mailAddress, {
      ...this.#options,
      forceDeliver: this.#options.forceDeliver && !this.#hasFetched, // restarts the group, so only the first FETCH has it
      groupName: this.#groupName,
      numMsgs: count,
      maxWaitMs: this.#options.maxWaitMs ?? (this.#options.untilEmpty ? EMPTY_WAIT_MS : WAIT_MS),
      hold,
      isBusy: () => this.#inflight.unfinishedCount > 0,
      fence: true,
      signal: this.#fetching.signal,
    });
    this.#isReplyMissing = false;
    this.#hasFetched = true;
    if (this.#options.untilEmpty && wasIdle && !messages.length && !(await this.#hasBacklog()))
      this.#stopFetching();
    // The previous attempts of these messages still run here. The end of those would drop the new ones.
    const early = messages.filter((message) => this.#inflight.isNextAttempt(message, nowS()));
    this.#take(
      early.length ? messages.filter((message) => !early.includes(message)) : messages,
      leaseMs,
    );
    if (early.length) {
      this.#unhandled.release.push(...early);
      await this.#returnUnhandled(NEXT_ATTEMPT_DELAY_MS);
    }
    if (!messages.length) return this.#inflight.isEmpty ? leaseMs : undefined;
    const isRead = messages.length < count || count <= this.#inflight.workers;
    return isRead && this.#takesUnasked ? leaseMs : undefined;
  }

  /** Whether messages wait although a FETCH has got none, for example because of a rate limit. */
  async #hasBacklog(): Promise<boolean> {
    // Unless the tags are fixed, the broker also counts messages with other tags.
    if (this.#options.tags && !this.#options.fixedTags) return false;
    try {
      const { groups } = await this.client.mailboxInfo(this.mailAddress, {
        signal: this.#fetching.signal,
      });
      return groups.some(({ name, lag, unacked }) => name === this.#groupName && lag > unacked);
    } catch (failure) {
      if (failure instanceof Forbidden) return false;
      throw failure;
    }
  }

  /** Whether messages may arrive while others are in flight. If not, the consumer has a window only while it is idle. */
  get #takesUnasked(): boolean {
    return this.autoAck && !this.#options.tags && !this.#inflight.needsFetch(nowS());
  }

  /**
   * Get messages through a window, as long as this is better than FETCH.
   *
   * A window does not say how long its leases are, so it asks for the length that the last FETCH has got. The broker ends it if
   * the mailbox gets another length. A busy one also ends after some seconds; an idle one waits without a request or a timer.
   */
  async #useWindow(leaseMs: number): Promise<void> {
    const { client } = this;
    const maxWaitMs = this.#options.maxWaitMs ?? WAIT_MS;
    const endS = nowS() + Math.max(maxWaitMs, WAIT_MS) / 1000;
    const options = {
      groupName: this.#groupName,
      forceDeliver: false,
      maxWaitMs,
      ackWaitMs: leaseMs,
      hold: true,
      fence: true,
    };
    let isIdle = this.#inflight.isEmpty;
    const window = new Window(
      client,
      client.names.known(this.mailAddress),
      { ...this.#options, ...options, hasMailboxLease: this.#options.ackWaitMs === undefined },
      this.#inflight,
      () => isIdle || this.#takesUnasked,
      (message, outcome) => {
        this.#take([message], leaseMs, window, outcome);
        if (isIdle) window.wake();
        isIdle = false;
        if (window.isClosed && this.#isStopping) void this.#returnUnhandled();
      },
    );
    this.#window = window;
    while (
      !this.#isStopping &&
      (isIdle || nowS() < endS) &&
      !this.#inflight.isStalled(nowS()) &&
      window.fit()
    ) {
      this.#inflight.onFetchSent(); // no reply to an earlier FETCH is on its way
      await window.wait(isIdle ? undefined : STALLED_S * 1000);
    }
    this.#window = undefined;
    await window.close();
    // As after the lost reply of a FETCH. Later, the request would also end the leases that the keeper has renewed.
    this.#isReplyMissing = window.isLost && this.#inflight.fetchSize() > 0;
  }

  /** Messages of one lease have arrived. */
  #take(messages: Message[], leaseMs: number | undefined, window?: Window, outcome = ""): void {
    const [first] = messages;
    if (!first || this.#isStopping) {
      this.#unhandled.release.push(...messages);
      return;
    }
    const onLost = (msgId: number, reason: Mq9Error) => this.#onLost(msgId, reason);
    const { mailAddress, client } = this;
    const lease = new Lease(
      client.names.known(mailAddress),
      this.#groupName,
      leaseMs,
      onLost,
      first.fence,
      client.generation,
      nowS(),
    );
    lease.window = window;
    lease.outcome = outcome;
    for (const message of this.#inflight.add(messages, lease, nowS())) message.setSource(this);
    if (this.#inflight.hasPendingAcks) this.#acks.wake(); // a message whose acknowledgement was lost
    this.keeper.keep(lease);
    this.#hasMessages.set(messages.length); // one worker for each message
    this.#requestTurn();
  }

  /** Request a turn in the loop over a pattern, because this member has messages or is stopping. */
  #requestTurn(): void {
    if (!this.#parent || this.#workers) return;
    this.#parent.#turns.add(this);
    this.#parent.#hasMessages.set();
  }

  /** A message was taken or handled, so the consumer may be able to fetch, or its window may need another size. */
  #onCapacity(): void {
    this.#hasCapacity.set();
    this.#window?.check();
  }

  /** End the consumer with an error that a retry cannot fix. A loop throws it, and so does `wait`. */
  #onFailure(failure: Mq9Error): void {
    if (this.#isStopping) return;
    this.#failure = failure;
    this.#stopFetching();
    if (!this.#workers) return;
    this.client.logger.error(`consumer of ${this.mailAddress} ends: ${failure}`);
    this.#isCancelled.set();
    if (this.#hasFetched || this.#pattern?.hasMatched) return;
    // The work could not begin, for example because the address is wrong. Without an error, a program that only works would
    // run for ever and do nothing.
    setTimeout(() => {
      if (!this.#isWatched) void Promise.reject(failure);
    }, UNNOTICED_MS);
  }

  /** Return messages to the group, so that other members do not have to wait until the leases expire. */
  async #returnUnhandled(delayMs = 0): Promise<void> {
    for (const outcome of ["release", "retry"] as const) {
      const batches = new Map<string, number[]>();
      for (const { fence, msgId } of this.#unhandled[outcome].splice(0))
        batches.set(fence, [...(batches.get(fence) ?? []), msgId]);
      for (const [fence, msgIds] of batches) {
        const options = { outcome, delayMs, fence: fence || undefined };
        // If this fails, the group gets the messages when their leases expire.
        await this.client
          .settle(this.mailAddress, this.#groupName, msgIds, options)
          .catch(() => {});
      }
    }
  }

  // --- Handling -------------------------------------------------------------------------------------------------

  /** The next message of a loop over a pattern. The mailboxes take turns. */
  async #nextOfMembers(): Promise<Message | undefined> {
    while (!this.#isStopping) {
      const [member] = this.#turns;
      if (!member) {
        this.#hasMessages.clear();
        await this.#hasMessages.wait();
        continue;
      }
      this.#turns.delete(member);
      const message = await member.nextMessage(false);
      if (message) {
        this.#turns.add(member);
        this.#current = member;
        return message;
      }
      if (member.#isStopping) member.#isCancelled.set();
    }
    return undefined;
  }

  /** The next message; undefined at the end. @internal */
  async nextMessage(waits = true): Promise<Message | undefined> {
    while (!this.#isStopping) {
      const message = this.#inflight.next(nowS());
      this.#onCapacity();
      if (!message) {
        if (!waits) break;
        this.#hasMessages.clear();
        await this.#hasMessages.wait();
      } else if (this.#inflight.isFinished(message)) {
        this.#scheduleAck(message);
      } else {
        const reason = refusal(message, this.#options.sealedOnly);
        if (!reason) return message;
        await this.refuse(message, refusing(message, reason));
      }
    }
    return undefined;
  }

  /** See `InflightMessages.parents`. @internal */
  addParents(count: number): void {
    this.#inflight.parents += count;
    this.#onCapacity();
  }

  /** Make a message a dead letter, or let its task wait for a missing key. @internal */
  async refuse(message: Message, { text, ack }: Refusal): Promise<void> {
    const where = `message ${message.msgId} of ${this.mailAddress}`;
    this.client.logger.error(`${where} ${text}`);
    await this.return(message, ack).catch((failure) =>
      this.client.logger.warn(`${where} is delivered again when its lease expires: ${failure}`),
    );
  }

  /** The lease of this attempt, or undefined if its message is lost or acknowledged. @internal */
  leaseOf(message: Message): Lease | undefined {
    return this.#inflight.isReplaced(message) ? undefined : this.#inflight.leaseOf(message.msgId);
  }

  /** The program has finished with a message. @internal */
  onHandled(message: Message): void {
    this.processedCount += 1;
    if (this.#parent) this.#parent.processedCount += 1;
    if (this.autoAck) this.#scheduleAck(message);
    else if (!this.#inflight.isReplaced(message)) this.#inflight.onKept(message.msgId, nowS());
    this.#onCapacity();
  }

  /** The broker knows the outcome of a message: it needs no acknowledgement. @internal */
  onReported(message: Message): void {
    this.processedCount += 1;
    if (this.#parent) this.#parent.processedCount += 1;
    if (this.#inflight.isReplaced(message)) return;
    this.#inflight.onReturned(message.msgId, nowS());
    this.#inflight.onAcknowledged([message.msgId]);
    this.#onCapacity();
  }

  /** The program has stopped its work on a message. The broker may deliver it again. @internal */
  onDropped(message: Message): void {
    const fence = this.#onReturned(message);
    this.#window?.onDropped();
    this.#onCapacity();
    if (!fence || fence === message.fence) return;
    // The next attempt has arrived meanwhile, and no worker has got it.
    this.#unhandled.release.push({ fence, msgId: message.msgId });
    void this.#returnUnhandled();
  }

  /** Return the prefetched messages, so that they do not start during the pause. @internal */
  onDeliveryPaused(): void {
    this.#unhandled.release.push(...this.#inflight.clearBuffer());
    void this.#returnUnhandled();
    this.#onCapacity();
  }

  /** Forget a message, unless a later attempt has it. Returns the fencing token of its lease. */
  #onReturned(message: Message): string | undefined {
    return this.#inflight.isReplaced(message)
      ? undefined
      : this.#inflight.onReturned(message.msgId, nowS());
  }

  /** Another worker has the message, or will get it, or its task has ended. */
  #onLost(msgId: number, reason: Mq9Error): void {
    const isInProgress = this.#inflight.onLost(msgId);
    this.#window?.onDropped();
    if (this.#workers) {
      this.#workers.stopFunction(msgId, reason);
    } else if (isInProgress) {
      this.client.logger.warn(
        `the program should stop its work on message ${msgId} of ${this.mailAddress}: ${reason}`,
      );
    }
  }

  // --- Acknowledging --------------------------------------------------------------------------------------------

  /** Whether the consumer was started, and will do nothing more. @internal */
  get hasEnded(): boolean {
    return this.#ended.isSet;
  }

  /** See `Message.ack`. */
  async ack(message: Message): Promise<boolean> {
    if (!this.#ended.isSet)
      return this.#scheduleAck(message, true) && (await this.#acks.wait(message.msgId));
    try {
      await this.client.settle(this.mailAddress, this.#groupName, [message.msgId], {
        fence: message.fence || undefined,
      });
    } catch (failure) {
      if (failure instanceof DeliveryLost) return false;
      throw failure;
    }
    return true;
  }

  /** See `Message.nack`. */
  async nack(message: Message, options: NackOptions = {}): Promise<void> {
    await this.return(message, { ...options, outcome: "retry" });
  }

  /** Return a message to the group with this outcome. @internal */
  async return(
    message: Message,
    options: NackOptions & Pick<AckOptions, "outcome" | "raised" | "traceback">,
  ): Promise<void> {
    const fence = this.#onReturned(message);
    this.#onCapacity();
    if (fence === undefined && (!message.fence || this.#ended.isSet)) return;
    try {
      // Without a lease, an earlier call may have failed.
      await this.client.settle(this.mailAddress, this.#groupName, message.msgId, {
        ...options,
        fence: (fence ?? message.fence) || undefined,
      });
    } catch (failure) {
      if (fence !== undefined || !(failure instanceof RequestError)) throw failure; // otherwise the group has the message already
    }
  }

  /** Acknowledge the message, at once or with the next batch. Returns false if it is lost, or acknowledged already. */
  #scheduleAck(message: Message, needsReply = false): boolean {
    const isValid = this.#acks.add(message, needsReply);
    this.#onCapacity();
    return isValid;
  }
}
