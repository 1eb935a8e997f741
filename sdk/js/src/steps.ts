/**
 * Runs one step: it returns the stored result, or calls the function of the step and stores its result.
 *
 *     the function of the step    row        then
 *     returns a value             step       the caller gets the value, as JSON makes it
 *     throws TaskFailed           failure    the caller gets it, also in later runs
 *     throws RetryLater           -          the caller gets it
 *     throws another error        failure    with `attempts`: a pause and the next try, and after the last one TaskFailed.
 *                                            Without: the caller gets it, and the next run tries again
 */

import { runFunction, type Scope } from "./context.js";
import { invalidRequest, Mq9Error, TaskFailed } from "./errors.js";
import { deciding, hasCode } from "./failures.js";
import { type Call, checkName, inputJson, newRow, type Row, resultIn, valueWith } from "./history.js";
import { DELAY_MS_MAX } from "./limits.js";
import { className, describe, shortReason } from "./reason.js";
import { TIMER_MAX_MS } from "./retry.js";
import { type Run, StepKeys, type StepScope } from "./run.js";
import { type RunOutput, Source } from "./run-output.js";
import type { RunningTask } from "./running-task.js";
import { newId } from "./sealing.js";
import { sendItems } from "./sends.js";
import type { RowExtras } from "./step-store.js";
import { wholeMs } from "./times.js";
import { encodeJson } from "./values.js";
import { pause, Suspended } from "./waits.js";
import type { Fields } from "./wire.js";

const RETRY_DELAYS_MS = [1000, 2000, 5000, 10_000, 30_000, 60_000]; // those of the attempts of an agent
const LAST_TRY = 1; // `ref` of a failure
const OPTIONS = ["input", "attempts", "retryDelayMs", "timeoutMs"];

/** The options of `RunningTask.step`. */
export interface StepOptions {
  /** What the step works on. Steps with the same name find their results by it, in whatever order they run. */
  input?: unknown;
  /** The number of tries, also those of earlier runs. After the last one, the step throws TaskFailed. */
  attempts?: number;
  /** The pauses before the second try, the third one and so on. The last one applies to all later tries. */
  retryDelayMs?: number | readonly number[];
  /** The time limit of each try. */
  timeoutMs?: number;
}

/** What the function of a step gets. In browsers, only these `emit` and `send` belong to the step after an `await`. */
export interface RunningStep extends Pick<RunningTask, "emit" | "send"> {
  /** Names the step for other systems, as their idempotency key: the same text in each try and each run. */
  key: string;
  /** Aborted at the time limit of the try, and when the function of the task must stop or has ended. */
  signal: AbortSignal;
}

export type StepFunction<T> = (step: RunningStep) => T | PromiseLike<T>;

/** A value after its way through JSON: for example, a Date is a text. */
export type ThroughJson<T> = unknown extends T
  ? T
  : T extends { toJSON(): infer Json }
    ? Json
    : T extends ReadonlyMap<unknown, infer Item>
      ? Record<string, ThroughJson<Item>>
      : T extends object
        ? { [Key in keyof T]: ThroughJson<T[Key]> }
        : T;

/** What a step returns if its function returns T. */
export type StepResult<T> = unknown extends T
  ? T
  : T extends Uint8Array | ArrayBuffer
    ? Uint8Array
    : T extends undefined
      ? null
      : ThroughJson<T>;

/** One call of `task.step`, as the program has written it. */
export interface StepPlan {
  name: string;
  work: StepFunction<unknown>;
  input: string;
  attempts?: number;
  /** Replaces the input and the count of equal calls: see keyed-steps.ts. */
  key?: string;
  delaysMs: number[];
  timeoutMs?: number;
}

/** Throws INVALID_REQUEST. */
export function planStep(call: string, name: string, work: StepFunction<unknown>, options: StepOptions): StepPlan {
  checkName(name, call);
  if (typeof work !== "function") {
    Promise.resolve(work).catch(() => {}); // the program has called the function already
    throw invalidRequest(`\`${call}\` needs a function, and not its result: ${call}("${name}", () => write(topic))`);
  }
  if (typeof options !== "object" || Object.keys(options ?? {}).some((each) => !OPTIONS.includes(each))) {
    throw invalidRequest(`\`${call}\` has only the options ${OPTIONS.join(", ")}; pass arguments with () => write(topic)`);
  }
  const { input, attempts, retryDelayMs, timeoutMs } = options ?? {};
  if (attempts !== undefined && !(Number.isInteger(attempts) && attempts >= 1)) {
    throw invalidRequest(`attempts must be a whole number from 1; it is ${attempts}`);
  }
  if (retryDelayMs !== undefined && !attempts) throw invalidRequest("`retryDelayMs` of a step needs `attempts`");
  const delaysMs = [retryDelayMs ?? RETRY_DELAYS_MS].flat().map((each) => Math.min(wholeMs(each) ?? 0, DELAY_MS_MAX));
  return { name, work, input: input === undefined ? "" : inputJson(input), attempts, delaysMs, timeoutMs: wholeMs(timeoutMs) };
}

/** One call of a step in one run. */
export class Step {
  #sharesKey = false;

  constructor(
    private readonly run: Run,
    private readonly plan: StepPlan,
    private readonly scope: Scope,
    private readonly output: () => RunOutput,
  ) {}

  /** Counts the call before its first `await`, so that steps that run at the same time have the order of their calls. */
  async result(): Promise<unknown> {
    const { run, plan } = this;
    if (!run.link.current.task || run.step) return resultIn(this.#valueOf(await this.#tryWithoutRows()));
    run.becomeDurable();
    const call = plan.key ? run.history.keyedCall(plan.name, plan.key) : run.history.call("step", plan.name, plan.input);
    await run.waits.enter();
    const row = run.history.take("step", call);
    const failures = run.history.takeAll("failure", call, row);
    if (!row) {
      this.#sharesKey = failures[0] ? !(await run.value(failures[0])).nested_keys : run.hasSharedKeys;
      const sinceRetry = failures.filter((each) => each.number > run.store.retriedAt);
      return resultIn(await this.#tryUntilStored(call, sinceRetry));
    }
    const value = await run.value(row);
    if (!run.isCollecting) for (const part of value.parts ?? []) this.output().add(encodeJson(part, "part"));
    return resultIn(value);
  }

  async #tryUntilStored(call: Call, failures: Row[]): Promise<Fields> {
    const { run } = this;
    let last = failures.at(-1);
    if (last?.ref === LAST_TRY) {
      const { reason, state } = await run.value(last);
      throw new TaskFailed(reason, state);
    }
    for (let number = failures.length + 1; last?.kind !== "step"; number++) {
      await run.sleepUntil(call.name, last?.dueMs ?? 0);
      await run.beginNewWork();
      last = await run.waits.work(() => this.#try(call, number));
    }
    return last.value as Fields;
  }

  /** Call the function once, and store its row. Throws the failure unless there is a further try. */
  async #try(call: Call, number: number): Promise<Row> {
    const { run } = this;
    const step: StepScope = {
      key: run.stableKey(call),
      sends: [],
      subtasks: new Set(),
      source: new Source(),
      modelCalls: [],
      state: "running",
    };
    const startedMs = performance.now();
    const measured = () => ({ durationMs: Math.round(performance.now() - startedMs), modelCalls: step.modelCalls });
    let value: Fields;
    try {
      value = this.#valueOf(await this.#callFunction(new StepKeys(step.key, this.#sharesKey), step));
    } catch (failure) {
      step.state = "failed";
      if (step.source.parts().length) this.output().withdraw(step.source);
      if (hasCode(failure, "RETRY_LATER") || run.link.stoppedBy) throw failure;
      const row = newRow("failure", call, { value: { nested_keys: !this.#sharesKey } });
      return this.#onFailure(row, { failure, number, measured: measured() });
    }
    step.state = "returned";
    const parts = step.source.parts();
    const row = newRow("step", call, { value: parts.length ? { ...value, parts } : value });
    await run.record(row, { sends: sendItems(step.sends), ...measured() });
    return row;
  }

  async #onFailure(row: Row, tried: { failure: unknown; number: number; measured: RowExtras }): Promise<Row> {
    const { run } = this;
    const { failure, number, measured } = tried;
    if (run.link.hasEnded) throw new Suspended();
    row.error = run.link.seal ? className(failure) : shortReason(describe(failure));
    const final = this.#finalFailure(failure, number);
    if (!final && this.plan.attempts) {
      run.link.client.logger.warn(`try ${number} of the step ${row.name} has failed: ${row.error}`);
      await run.record(row, { ...measured, delayMs: this.#delayMs(number) });
      return row;
    }
    if (final) {
      row.ref = LAST_TRY;
      row.value = { ...row.value, reason: shortReason(final.reason), state: final.state };
    }
    await run.record(row, measured);
    throw final ?? failure;
  }

  /** What the caller gets if the step has no further try. */
  #finalFailure(failure: unknown, number: number): TaskFailed | undefined {
    const { name, attempts } = this.plan;
    if (hasCode<TaskFailed>(failure, "TASK_FAILED")) return failure;
    if (!attempts || number < attempts) return undefined;
    const final = new TaskFailed(`the step ${name} has failed in try ${number}: ${describe(failure)}`);
    final.cause = failure;
    return final;
  }

  /** The pause after so many failed tries. */
  #delayMs(failures: number): number {
    const { delaysMs } = this.plan;
    return delaysMs[failures - 1] ?? delaysMs.at(-1) ?? 0;
  }

  /** For a step inside another step, and for a message that belongs to no task. */
  async #tryWithoutRows(): Promise<unknown> {
    const { step, link } = this.run;
    const outer = step && this.scope.keys;
    const key = outer?.next(this.plan.name, this.plan.key ?? this.plan.input) ?? newId();
    for (let number = 1; ; number++) {
      try {
        return await this.#callFunction(new StepKeys(key, outer?.isShared), step);
      } catch (failure) {
        if (hasCode(failure, "RETRY_LATER") || !this.plan.attempts) throw failure;
        const final = this.#finalFailure(failure, number);
        if (final) throw final;
      }
      await pause(this.#delayMs(number), link.signal);
    }
  }

  /** JavaScript cannot stop a function that ignores its signal, so after the time limit, it runs alone. */
  async #callFunction(keys: StepKeys, step?: StepScope): Promise<unknown> {
    const { name, work, timeoutMs } = this.plan;
    const scope = { ...this.scope, step, keys };
    const stopping = new AbortController();
    const running: RunningStep = {
      key: keys.own,
      signal: stopping.signal,
      emit: (value) => runFunction(scope, () => scope.task.emit(value)),
      send: (...message) => runFunction(scope, () => scope.task.send(...message)),
    };
    let timer: ReturnType<typeof setTimeout> | undefined;
    this.run.tries.add(stopping);
    try {
      return await new Promise((resolve, reject) => {
        if (timeoutMs && timeoutMs <= TIMER_MAX_MS) {
          const text = `the step ${name} took longer than ${timeoutMs / 1000} s`;
          timer = setTimeout(() => stopping.abort(new DOMException(text, "TimeoutError")), timeoutMs);
          stopping.signal.addEventListener("abort", () => reject(stopping.signal.reason));
        }
        Promise.resolve(runFunction(scope, () => work(running))).then(resolve, reject);
      });
    } catch (failure) {
      throw deciding(failure, (each) => hasCode(each, "TASK_FAILED"));
    } finally {
      clearTimeout(timer);
      this.run.tries.delete(stopping);
    }
  }

  /** Another try would repeat the work, and return the same kind of value. */
  #valueOf(result: unknown): Fields {
    try {
      return valueWith(result, "result");
    } catch (failure) {
      const text = failure instanceof Mq9Error ? failure.text : describe(failure);
      throw new TaskFailed(`the step ${this.plan.name} has ended, but cannot be stored: ${text}`);
    }
  }
}
