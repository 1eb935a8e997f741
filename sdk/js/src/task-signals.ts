/** Gives the signals of a task to its function, each to one call of `waitFor`. A row says which signal a call has got. */

import { Mq9Error } from "./errors.js";
import { type Call, checkName, newRow } from "./history.js";
import { type AskOptions, checkType, fits } from "./questions.js";
import type { Run } from "./run.js";
import type { TaskSeal } from "./sealing.js";
import { WAIT_MS } from "./task.js";
import { wholeMs } from "./times.js";
import type { Wait } from "./waits.js";
import type { Fields } from "./wire.js";

const NO_SIGNAL = 0;

/** The options of `RunningTask.waitFor`. */
export interface WaitForOptions {
  /** After this time, the call returns `default`. With 0, it only looks. */
  timeoutMs?: number;
  default?: unknown;
  /** The call ignores values of another type. */
  type?: AskOptions["type"];
  /** Gives up the wait, for example when another branch has won a race. */
  signal?: AbortSignal;
}

interface Signal {
  number: number;
  name: string;
  value: unknown;
  timeMs: number;
}

/** The signals that one run knows. */
export class Signals {
  #last = 0; // the number of the newest one
  #adding: Promise<void> = Promise.resolve(); // sealed ones must be added in their order too
  readonly #byNumber = new Map<number, Signal>();
  readonly #untaken = new Map<string, Set<Signal>>(); // by name
  readonly #takenEarlier: Set<number>;
  readonly #envelopes = new Set<string>();

  constructor(private readonly run: Run) {
    this.#takenEarlier = new Set(run.history.rows.filter((row) => row.kind === "signal").map((row) => row.ref));
  }

  /** See `RunningTask.waitFor`. */
  async waitFor(name: string, options: WaitForOptions): Promise<unknown> {
    const { run } = this;
    checkName(name, "waitFor");
    checkType(options.type);
    const timeoutMs = options.timeoutMs === Number.POSITIVE_INFINITY ? undefined : wholeMs(options.timeoutMs);
    run.beginWait("waitFor");
    run.becomeDurable();
    const call = run.history.call("signal", name);
    let row = await run.find("signal", call);
    const begun = run.history.takeAll("wait", call, row).at(-1);
    if (row) {
      await run.value(row); // checks the seal
    } else {
      await run.beginNewWork();
      row = newRow("signal", call, { ref: await this.#take(call, { ...options, timeoutMs }, begun?.dueMs) });
      await run.record(row);
    }
    if (row.ref === NO_SIGNAL) return options.default;
    if (row.ref > this.#last) await this.#readAll();
    return (this.#byNumber.get(row.ref) as Signal).value;
  }

  /** The number of the signal for a call. `dueMs` is undefined if no run has begun this wait, and 0 if it has no deadline. */
  async #take(call: Call, { timeoutMs, type, signal }: WaitForOptions, dueMs?: number): Promise<number> {
    const { run } = this;
    await this.#readAll();
    for (;;) {
      signal?.throwIfAborted();
      const found = this.#find(call.name, type, dueMs);
      if (found) {
        this.#untaken.get(call.name)?.delete(found);
        return found.number;
      }
      if (dueMs === undefined && timeoutMs !== 0) {
        const row = newRow("wait", call);
        await run.record(row, { delayMs: timeoutMs });
        dueMs = row.dueMs;
      } else if (dueMs === undefined || (dueMs > 0 && dueMs <= run.store.nowMs())) {
        return NO_SIGNAL;
      } else {
        const wait = { untilMs: dueMs, signalName: call.name, signalsAfter: this.#last };
        await run.waits.wait(wait, (ended) => this.#waitForName(wait, ended), signal);
      }
    }
  }

  /** The oldest one that has arrived in time, and has the right type. */
  #find(name: string, type: AskOptions["type"], dueMs?: number): Signal | undefined {
    for (const signal of this.#untaken.get(name) ?? []) {
      if (dueMs && signal.timeMs > dueMs) break;
      if (fits(signal.value, { type })) return signal;
      this.run.link.client.logger.warn(`signal ${signal.number} of a task does not have the type that \`waitFor\` needs`);
    }
    return undefined;
  }

  /** Return when there is a new signal with this name, or the deadline has passed. Another branch may have read it. */
  async #waitForName(wait: Required<Pick<Wait, "untilMs" | "signalName" | "signalsAfter">>, ended: AbortSignal): Promise<void> {
    const hasNews = () => [...(this.#untaken.get(wait.signalName) ?? [])].some(({ number }) => number > wait.signalsAfter);
    while (!hasNews()) {
      wait.signalsAfter = this.#last;
      const remainingMs = wait.untilMs ? wait.untilMs - this.run.store.nowMs() : WAIT_MS;
      const hasMore = await this.#read(Math.min(Math.max(remainingMs, 0), WAIT_MS), ended);
      if (remainingMs <= 0 && !hasMore) return;
    }
  }

  #readAll(): Promise<void> {
    return this.run.waits.work(async () => {
      while (await this.#read(0));
    });
  }

  /** Read the next page. Returns whether there is a further one. */
  async #read(waitMs: number, ended?: AbortSignal): Promise<boolean> {
    const { link, store } = this.run;
    const reply = await link.read("TASK.SIGNALS", store.name, { after: this.#last, max_wait_ms: waitMs }, ended);
    store.onReply(reply);
    this.#adding = this.#adding.then(() => this.#add(reply.signals));
    await this.#adding;
    return Boolean(reply.more);
  }

  async #add(items: Fields[]): Promise<void> {
    const { seal } = this.run.link;
    for (const { number, name, value = null, time_ms: timeMs } of items) {
      if (number <= this.#last) continue;
      const signal = { number, name, value, timeMs };
      const isValid = !seal || (await this.#open(signal, seal));
      this.#last = number;
      if (!isValid) continue;
      this.#byNumber.set(number, signal);
      if (!this.#takenEarlier.has(number)) this.#untaken.set(name, (this.#untaken.get(name) ?? new Set()).add(signal));
    }
  }

  /** Replace the value by its content. False: the caller has not sealed it under this name, or the broker repeats it. */
  async #open(signal: Signal, seal: TaskSeal): Promise<boolean> {
    const { sealer, logger } = this.run.link.client;
    try {
      const { value, head } = await sealer.openValue(signal.value, "signal", seal);
      const content: Fields = Object(value);
      if (this.#envelopes.has(head.id) || content.name !== signal.name) return false;
      this.#envelopes.add(head.id);
      signal.value = content.value;
      return true;
    } catch (failure) {
      if (!(failure instanceof Mq9Error)) throw failure;
      logger.warn(`signal ${signal.number} of a sealed task is ignored: ${failure}`);
      return false;
    }
  }
}
