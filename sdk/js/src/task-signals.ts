/** Gives the signals of a task to its function, each to one call of `waitFor`. A row says which signal a call has got. */

import { Mq9Error } from "./errors.js";
import { checkName } from "./history.js";
import { missingKeyIn } from "./missing-keys.js";
import { asFirstSeen } from "./older-numbers.js";
import { type AskOptions, checkType, fits } from "./questions.js";
import { type Call, Mismatch, recordOf } from "./replay/calls.js";
import { newRow } from "./replay/journal.js";
import { lastRowOf } from "./replay/machine.js";
import type { Run } from "./run.js";
import { checkSchema, InvalidValue, type Schema, validated } from "./schemas.js";
import type { TaskSeal } from "./sealing.js";
import { WAIT_MS } from "./task.js";
import { wholeMs } from "./times.js";
import { WaitTrace } from "./tracing/task-spans.js";
import { signalsReadIn } from "./trimming.js";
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
  /** Checks and converts the value. The call ignores values that do not fit. */
  schema?: Schema;
  /** Gives up the wait, for example when another branch has won a race. */
  signal?: AbortSignal;
}

interface Signal {
  number: number;
  name: string;
  value: unknown;
  timeMs: number;
  /** Why the worker cannot open it. */
  missingKey?: Mq9Error;
  /** Whether the value fits each schema that has checked it. */
  verdicts?: WeakMap<Schema, boolean>;
}

/** Undefined if no run has begun this wait, and 0 if it has no deadline. */
function deadlineOf(call: Call): number | undefined {
  return recordOf(call).rows.at(-1)?.dueMs;
}

/** The signals that one run knows. */
export class Signals {
  #last = 0; // the number of the newest one
  #readMs = 0; // all signals up to this time of the broker are known
  #adding: Promise<void> = Promise.resolve(); // sealed ones must be added in their order too
  readonly #byNumber = new Map<number, Signal>();
  readonly #untaken = new Map<string, Set<Signal>>(); // by name
  readonly #takenEarlier: Set<number>;
  readonly #waiting = new Map<Call, () => void>();
  readonly #envelopes = new Set<string>();

  constructor(private readonly run: Run) {
    this.#takenEarlier = new Set(signalsReadIn(run.store.rows));
  }

  /** See `RunningTask.waitFor`. */
  async waitFor(name: string, options: WaitForOptions): Promise<unknown> {
    const { run } = this;
    checkName(name, "waitFor");
    checkType(options.type);
    checkSchema(options.schema);
    const timeoutMs =
      options.timeoutMs === Number.POSITIVE_INFINITY ? undefined : wholeMs(options.timeoutMs);
    run.beginWait("waitFor");
    run.becomeDurable();
    const signal = run.signalFor(options.signal);
    const trace = WaitTrace.begin(run, "signal", name);
    return run.perform(
      // Equal waits of two branches get different signals.
      { ...run.describe("signal", name), unseen: {} },
      {
        signal,
        look: async (call) => {
          await this.#readAll();
          if (options.schema) await this.#validate(call, options.schema, options.type);
          return this.#find(call, options)?.timeMs ?? (deadlineOf(call) || undefined);
        },
        execute: async (call) => {
          if (run.isReadOnly) await run.halt();
          await this.#take(call, { ...options, timeoutMs, signal });
          trace?.onRecorded(call);
        },
        outcome: (call) => this.#outcome(call, options),
        onDropped: (call) => this.#giveBack(call),
      },
    );
  }

  async #outcome(call: Call, { default: preset, schema }: WaitForOptions): Promise<unknown> {
    const row = lastRowOf(call);
    await this.run.value(row); // checks the seal
    if (row.ref === NO_SIGNAL) return preset;
    if (row.ref > this.#last) await this.#readAll();
    const { value, missingKey } = this.#byNumber.get(row.ref) as Signal;
    if (missingKey) this.run.rethrow(missingKey);
    const seen = asFirstSeen(value, () => this.run);
    return schema ? this.run.outputOrPause(call, validated(schema, seen, "signal")) : seen;
  }

  /** A snapshot has freed these signals. */
  forget(numbers: number[]): void {
    for (const number of numbers) this.#byNumber.delete(number);
  }

  async #take(call: Call, { timeoutMs, type, schema, signal }: WaitForOptions): Promise<void> {
    const { run } = this;
    const { began } = recordOf(call);
    let hasYielded = false;
    for (;;) {
      // Another branch can read or take signals during a validation.
      while (schema && this.#nextToValidate(call, schema, type))
        await this.#validate(call, schema, type);
      signal?.throwIfAborted();
      const found = this.#find(call, { type, schema });
      if (found?.missingKey) run.rethrow(found.missingKey);
      // Beside other calls, a signal that is held back could lose a race that it has won.
      const isHeldBack = run.link.isDeliveryPaused && run.replay.open.size === 1;
      if (found && isHeldBack && !hasYielded) {
        hasYielded = true;
        await run.yieldToDeliveryPause(call.name, run.store.nowMs(), signal);
        continue;
      }
      const dueMs = deadlineOf(call);
      const isOver = dueMs === undefined ? timeoutMs === 0 : dueMs > 0 && dueMs <= this.#readMs;
      if (found || isOver) {
        if (found) this.#untaken.get(call.name)?.delete(found);
        return run.end(call, newRow("signal", began, { ref: found?.number ?? NO_SIGNAL }));
      }
      if (dueMs === undefined) {
        this.#warnOfLoser(call);
        await run.write(call, newRow("wait", began), { delayMs: timeoutMs });
      } else {
        const wait = { untilMs: dueMs, signalName: call.name, signalsAfter: this.#last };
        const givenBack = new Promise<void>((wake) => this.#waiting.set(call, wake));
        await run.waits
          .wait(wait, (ended) => Promise.race([this.#waitForName(wait, ended), givenBack]), signal)
          .finally(() => this.#waiting.delete(call));
      }
    }
  }

  /** JavaScript does not show whether anybody still awaits an earlier call, which gets the next signal. */
  #warnOfLoser(call: Call): void {
    const { after } = recordOf(call).began;
    const isEarlier = ({ kind, name, record }: Call) =>
      kind === call.kind &&
      name === call.name &&
      record &&
      !record.ended &&
      record.began.after < after;
    if ([...this.run.replay.open].some(isEarlier))
      this.run.warn(new Mismatch("loser", undefined, call));
  }

  /** The loser of a race has not received its signal, so the next call gets it. */
  #giveBack(call: Call): void {
    const row = call.record?.rows.at(-1);
    if (!row?.ref) return;
    this.#takenEarlier.delete(row.ref);
    const signal = this.#byNumber.get(row.ref);
    if (!signal) return;
    const untaken = [signal, ...(this.#untaken.get(call.name) ?? [])];
    this.#untaken.set(call.name, new Set(untaken.sort((one, other) => one.number - other.number)));
    for (const wake of this.#waiting.values()) wake();
  }

  /**
   * The oldest one that has arrived in time, and has the right type. One without its key may be
   * forged, so it comes last.
   */
  #find(call: Call, { type, schema }: WaitForOptions): Signal | undefined {
    const dueMs = deadlineOf(call);
    let unopened: Signal | undefined;
    for (const signal of this.#untaken.get(call.name) ?? []) {
      if (dueMs && signal.timeMs > dueMs) break;
      if (signal.missingKey) {
        unopened ??= signal;
        continue;
      }
      if (schema && !signal.verdicts?.get(schema)) continue;
      if (fits(signal.value, { type })) return signal;
      this.run.link.client.logger.warn(
        `signal ${signal.number} of a task does not have the type that \`waitFor\` needs`,
      );
    }
    return unopened;
  }

  /** The oldest signal without a verdict, unless an earlier one fits. */
  #nextToValidate({ name }: Call, schema: Schema, type: AskOptions["type"]): Signal | undefined {
    for (const signal of this.#untaken.get(name) ?? []) {
      if (signal.missingKey || !fits(signal.value, { type })) continue;
      const verdict = signal.verdicts?.get(schema);
      if (verdict === undefined) return signal;
      if (verdict) break;
    }
    return undefined;
  }

  /** Give signals their verdicts, up to the first that fits. A schema can be asynchronous. */
  async #validate(call: Call, schema: Schema, type: AskOptions["type"]): Promise<void> {
    const { link, waits } = this.run;
    for (;;) {
      const signal = this.#nextToValidate(call, schema, type);
      if (!signal) return;
      const validation = await waits.work(() => validated(schema, signal.value, "signal"));
      const isInvalid = validation instanceof InvalidValue;
      signal.verdicts ??= new WeakMap();
      signal.verdicts.set(schema, !isInvalid);
      if (!isInvalid) continue;
      const problem = link.seal ? "it does not fit its schema" : validation.text;
      link.client.logger.warn(`signal ${signal.number} of a task is ignored: ${problem}`);
    }
  }

  /** Return when there is a new signal with this name, or the deadline has passed. Another branch may have read it. */
  async #waitForName(
    wait: Required<Pick<Wait, "untilMs" | "signalName" | "signalsAfter">>,
    ended: AbortSignal,
  ): Promise<void> {
    const hasNews = () =>
      [...(this.#untaken.get(wait.signalName) ?? [])].some(
        ({ number }) => number > wait.signalsAfter,
      );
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
    const reply = await link.read(
      "TASK.SIGNALS",
      store.name,
      { after: this.#last, max_wait_ms: waitMs },
      ended,
    );
    store.onReply(reply);
    this.#adding = this.#adding.then(() => this.#add(reply.signals));
    await this.#adding;
    if (!reply.more) this.#readMs = Math.max(this.#readMs, reply.now_ms);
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
      if (!this.#takenEarlier.has(number))
        this.#untaken.set(name, (this.#untaken.get(name) ?? new Set()).add(signal));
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
      signal.missingKey = missingKeyIn(failure);
      if (signal.missingKey) return true;
      logger.warn(`signal ${signal.number} of a sealed task is ignored: ${failure}`);
      return false;
    }
  }
}
