/**
 * Runs the function of the program for the messages of one consumer, and reports the outcomes.
 *
 *     the function                     a task                                an ordinary message
 *     returns a value                  completed, with this result           acknowledged
 *     throws TaskFailed                failed or rejected                    moved to the dead-letter mailbox
 *     gets POLICY_VIOLATION            failed                                moved to the dead-letter mailbox
 *     makes an invalid call of `task`  failed                                moved to the dead-letter mailbox
 *     throws RetryLater                tried again later; no attempt         tried again later; no attempt
 *     throws another error             tried again later                     tried again later
 *     asks a question, or only waits   waits, without a worker               -
 *     differs from its journal         paused until another version works    -
 *     runs until its time limit        the broker counts a failed attempt    the broker counts a failed attempt
 *
 * An AggregateError counts as the error in it that decides most.
 * The text of an error can contain a part of the message. So for a sealed message, the broker and the log get only its class.
 */

import type { CommandClient, FetchOptions } from "./commands.js";
import type { Consumer, WorkOptions } from "./consumer.js";
import { discard, isLocalFile } from "./content.js";
import { currentTask, runOutside } from "./context.js";
import { CONCURRENCY } from "./defaults.js";
import {
  DeliveryLost,
  type Mq9Error,
  type RetryLater,
  type TaskFailed,
  unavailable,
} from "./errors.js";
import { asTaskFailed, deciding, hasCode } from "./failures.js";
import { variable, workerName } from "./files.js";
import { nowS } from "./leases.js";
import type { Message } from "./message.js";
import { refusing, waitingFor } from "./missing-keys.js";
import { ParkedRuns } from "./parked-runs.js";
import { className, describe, stackFrames, traceback } from "./reason.js";
import { FORMAT } from "./replay/journal.js";
import type { ReplayOptions } from "./replay/machine.js";
import { Event, TIMER_MAX_MS } from "./retry.js";
import { RunningTask } from "./running-task.js";
import { timeLimitS } from "./time-limits.js";
import { type Processor, startProcessSpan } from "./tracing/message-spans.js";
import { endSpan, errorTypeOf, runIn, type Span } from "./tracing/opentelemetry.js";
import { parentIn } from "./tracing/trace-context.js";
import type { Untyped } from "./values.js";
import { randomHex } from "./wire.js";

const WATCH_AFTER_MS = 500; // a cancellation would not stop a shorter run earlier
const CLEAN_UP_MS = 1000; // after its time limit, a function has this time to end; then the worker continues without it
const LEFT_FUNCTIONS_MAX = 16; // functions that still run after this time; with more, the worker waits for its function

/**
 * `input` is what the sender sent: text, a value from JSON, or bytes. The function returns the result, which JSON can
 * represent, or a FileResult. Both can contain Attachments.
 */
export type WorkFunction<Input = Untyped, Result = unknown> = (
  input: Input,
  task: RunningTask,
) => unknown extends Result ? unknown : Result | PromiseLike<Result>;

/** The workers of one consumer. @internal */
export class Workers {
  /**
   * The description of the worker for the broker. Without a configured version, each new worker
   * tries a paused task once.
   */
  readonly description: FetchOptions["worker"];
  readonly #replay: ReplayOptions;
  readonly #running = new Map<RunningTask, number>(); // with the id of the message, which two attempts can share
  readonly #parked = new ParkedRuns();
  #isDraining = false;
  readonly #loops = new Set<Promise<unknown>>();
  readonly #concurrency?: number; // only a number of the program is a limit
  readonly #loadsInput: boolean;
  readonly #batchesOutput: boolean;
  readonly #processor: Processor;
  #leftCount = 0; // the functions for which no worker waits any more

  constructor(
    private readonly client: CommandClient,
    private readonly consumer: Consumer,
    private readonly work: WorkFunction,
    options: WorkOptions,
  ) {
    const { concurrency, loadInput, strict, version = variable("MQ9_WORKER_VERSION") } = options;
    this.#processor = { groupName: options.groupName, agentName: options.agentName };
    this.#replay = { strict, version: String(version ?? "") };
    this.description = {
      worker: workerName(),
      agent: options.agentName !== undefined,
      journal: FORMAT,
      version: this.#replay.version || randomHex(8),
    };
    this.#concurrency = concurrency;
    this.#loadsInput = loadInput ?? true;
    this.#batchesOutput = options.batchOutput ?? true;
  }

  /** Process messages until the consumer has no more. */
  async run(): Promise<void> {
    for (let count = 0; count < Math.trunc(this.#concurrency ?? CONCURRENCY); count++)
      this.#addLoop();
    while (this.#loops.size) await Promise.all(this.#loops);
  }

  #addLoop(): void {
    const loop: Promise<unknown> = this.#processMessages().then(() => this.#loops.delete(loop));
    this.#loops.add(loop);
  }

  /** Hand the tasks over before their next step. */
  drain(): void {
    this.#isDraining = true;
    currentTask()?.keepWorker();
    for (const task of this.#running.keys()) task.drain();
  }

  /** Abort all running functions. */
  stop(): void {
    for (const task of this.#running.keys()) task.stop(unavailable("the worker stops"));
    this.#running.clear();
    this.#parked.clear();
  }

  /** The program must not work on this message any more. */
  stopFunction(msgId: number, reason: Mq9Error): void {
    for (const [task, id] of this.#running) if (id === msgId) this.#stop(task, reason);
  }

  #stop(task: RunningTask, reason: Mq9Error): void {
    const msgId = this.#running.get(task);
    if (!this.#running.delete(task)) return;
    this.client.logger.warn(
      `the function for message ${msgId} of ${this.consumer.mailAddress} is aborted: ${reason}`,
    );
    task.stop(reason);
  }

  /**
   * Process messages in a loop. If another task needs the place of a parent, such as its child, a
   * new loop replaces this one.
   */
  async #processMessages(): Promise<void> {
    let isReplaced = false;
    const giveUp = () => {
      if (isReplaced) return;
      isReplaced = true;
      this.consumer.addParents(1);
      runOutside(() => this.#addLoop());
    };
    const place = {
      ...this.#replay,
      mayPark: true,
      batchesOutput: this.#batchesOutput,
      giveUp,
      isLimited: this.#concurrency !== undefined,
    };
    for (
      let message = await this.consumer.nextMessage();
      message;
      message = await this.consumer.nextMessage()
    ) {
      const fresh = new RunningTask(
        this.client,
        message,
        this.consumer.leaseOf.bind(this.consumer, message),
        place,
      );
      const parked = this.#parked.take(message.task);
      const task = parked && (await parked.takeOver(fresh)) ? parked : fresh;
      if (this.#isDraining) task.drain();
      let result: unknown;
      try {
        result = await this.#run(task, message);
        await task.flushOutput();
        if (!task.stoppedBy) await this.#report(task, message, result);
      } catch (failure) {
        await task.flushOutput();
        if (!task.stoppedBy) await this.#onFailed(task, message, failure);
      }
      task.closeOutput();
      if (task.isParked) this.#parked.add(task);
      if (isLocalFile(result)) discard(result.source);
      if (task.stoppedBy) this.consumer.onDropped(message);
      if (task.isDeliveryPaused) this.consumer.onDeliveryPaused();
      if (isReplaced) return this.consumer.addParents(-1);
    }
  }

  async #run(task: RunningTask, delivered: Message): Promise<unknown> {
    this.#running.set(task, delivered.msgId);
    let watching: AbortController | undefined; // only for a long run, because aborting is expensive
    const watcher = setTimeout(async () => {
      watching = new AbortController();
      await task.waitForEnd(watching.signal);
      if (task.stoppedBy) this.#stop(task, task.stoppedBy);
    }, WATCH_AFTER_MS);
    const isLate = new Event();
    const limit = this.#beginLimit(task, delivered, isLate);
    let span: Span | undefined;
    let errorType: string | undefined;
    try {
      await task.load();
      const { message } = task;
      // After a question, the answer is delivered. The trace of the task is that of its input.
      const sender = parentIn(message.headers);
      span = startProcessSpan(delivered, sender, this.#processor);
      task.setTraceParent(span ?? sender);
      let input: unknown;
      if (this.#loadsInput)
        input = message.isReference
          ? await message.loadValue({ signal: task.signal })
          : message.value;
      if (task.stoppedBy) throw task.stoppedBy;
      const result = runIn(span, sender, () => task.execute(this.work, input));
      return await (limit === undefined ? result : this.#waitOrLeave(result, isLate));
    } catch (failure) {
      await task.end();
      if (task.isSuspended) return undefined;
      errorType = errorTypeOf(failure);
      throw failure;
    } finally {
      await task.end();
      endSpan(span, errorType);
      this.#running.delete(task);
      clearTimeout(watcher);
      clearTimeout(limit);
      watching?.abort();
    }
  }

  /** The timer for the time limit of the attempt, if it has one. At the limit, it aborts the function and sets `isLate`. */
  #beginLimit(
    task: RunningTask,
    message: Message,
    isLate: Event,
  ): ReturnType<typeof setTimeout> | undefined {
    const limitS = timeLimitS(task.message);
    const lease = this.consumer.leaseOf(message);
    if (!lease || limitS * 1000 > TIMER_MAX_MS) return undefined; // a renewal finds the end of a longer limit
    task.limitEndS = lease.arrivedS + limitS;
    const onLimit = () => {
      isLate.set();
      if (task.stoppedBy) return; // the next attempt may continue under this message
      this.consumer.leaseOf(message)?.unfinished.delete(message.msgId); // no more renewals, also if the function ends late
      this.#stop(
        task,
        new DeliveryLost("DELIVERY_LOST", `the attempt took longer than ${limitS} s`),
      );
    };
    const timer = setTimeout(onLimit, Math.max(0, task.limitEndS - nowS()) * 1000);
    (timer as { unref?(): void }).unref?.(); // a function that never ends must not keep the program alive after `close`
    return timer;
  }

  /** The result of a function. JavaScript cannot stop one that ignores its signal, so after the time limit, it runs alone. */
  async #waitOrLeave(result: Promise<unknown>, isLate: Event): Promise<unknown> {
    const hasEnded = new Event();
    const onEnded = () => hasEnded.set();
    const ended = result.then(onEnded, onEnded);
    await Promise.race([ended, isLate.wait()]);
    await hasEnded.wait(CLEAN_UP_MS);
    if (hasEnded.isSet || this.#leftCount >= LEFT_FUNCTIONS_MAX) return result;
    this.client.logger.warn(
      "a function still runs after its time limit: pass `task.signal` to everything that it waits for",
    );
    this.#leftCount += 1;
    void ended.then(() => {
      this.#leftCount -= 1;
    });
    return undefined;
  }

  /** The function has returned a result or asked a question, or it has acknowledged the message itself. */
  async #report(task: RunningTask, message: Message, result: unknown): Promise<void> {
    if (task.isHandedOver) return this.consumer.return(message, { outcome: "release" });
    const isOpen =
      !task.isSuspended &&
      (task.isAcknowledged || !this.consumer.autoAck || !(await task.complete(result)));
    if (isOpen) this.consumer.onHandled(message);
    else this.consumer.onReported(message);
  }

  async #onFailed(task: RunningTask, message: Message, thrown: unknown): Promise<void> {
    const { logger } = this.client;
    const where = `message ${message.msgId} of ${this.consumer.mailAddress}`;
    const decided = deciding(thrown, (each) => task.isFinal(each));
    const failure = task.isFinal(decided) ? asTaskFailed(decided) : decided;
    const hidden = message.sealedHead && className(failure);
    const logged =
      hidden && `${hidden} (no text, because the message is sealed)${stackFrames(decided)}`;
    const trace = task.id && !hidden ? traceback(decided) : undefined;
    const missingKey = task.missingKeyIn(failure);
    try {
      if (missingKey && message.task) {
        await this.consumer.refuse(message, waitingFor(message, missingKey));
      } else if (hasCode(failure, "NOT_SEALED") && !task.isLoaded) {
        await this.consumer.refuse(message, refusing(message, `NOT_SEALED: ${failure.message}`));
      } else if (hasCode<TaskFailed>(failure, "TASK_FAILED")) {
        logger.error(`the function failed for ${where}: ${logged ?? failure.reason}`);
        await task.fail(failure, trace);
        this.consumer.onReported(message);
      } else if (hasCode<RetryLater>(failure, "RETRY_LATER")) {
        const { delayMs, at } = task.withinTimeouts(failure, thrown);
        const reason = hidden ?? failure.reason;
        logger.warn(`${where} waits for ${delayMs / 1000} s: ${reason}`);
        await this.consumer.return(message, {
          ...(at && delayMs ? { at } : { delayMs }),
          reason,
          raised: !failure.isDeliberate,
          outcome: "release",
        });
      } else {
        if (logged) logger.error(`the function failed for ${where}: ${logged}`);
        else logger.error(`the function failed for ${where}`, failure);
        const delayMs = task.retryDelayMs(failure);
        await this.consumer.return(message, {
          outcome: "retry",
          delayMs,
          reason: hidden ?? describe(failure),
          traceback: trace,
        });
      }
    } catch (problem) {
      logger.warn(`${where} is delivered again when its lease expires: ${problem}`);
      this.consumer.onDropped(message);
    }
  }
}
