/**
 * Runs one step: it returns the stored result, or calls the function of the step and stores its result.
 *
 *     the function of the step    row        then
 *     returns a value             step       the caller gets the value, as JSON makes it
 *     throws TaskFailed           failure    the caller gets it, also in later runs
 *     throws RetryLater           -          the caller gets it
 *     throws another error        failure    with `attempts`: a pause and the next try, and after the last one TaskFailed.
 *                                            Without: the caller gets it, also in later runs, unless it ends the attempt
 */

import { functionName } from "./call-arguments.js";
import { presentContexts, runFunction, type Scope } from "./context.js";
import { mustHandOver } from "./draining.js";
import { invalidRequest, type TaskFailed } from "./errors.js";
import { deciding, hasCode, taskFailure } from "./failures.js";
import { hiddenDataText } from "./hidden-data.js";
import { checkName, hash, inputJson, shapeOf } from "./history.js";
import { DELAY_MS_MAX } from "./limits.js";
import { asFirstSeen } from "./older-numbers.js";
import { className, describe, shortReason } from "./reason.js";
import type { Call, CallFields } from "./replay/calls.js";
import { Mismatch, recordOf } from "./replay/calls.js";
import { LAST_TRY, newRow } from "./replay/journal.js";
import { lastRowOf } from "./replay/machine.js";
import { TIMER_MAX_MS } from "./retry.js";
import { type Run, StepKeys, type StepScope, type ToolScope } from "./run.js";
import { type RunOutput, Source } from "./run-output.js";
import type { RunningTask } from "./running-task.js";
import { newId } from "./sealing.js";
import { sendItems } from "./sends.js";
import { replayedResult, type StoredResult, storedResult } from "./step-results.js";
import type { RowExtras } from "./step-store.js";
import { restoredError, storedError } from "./stored-errors.js";
import { wholeMs } from "./times.js";
import { endSpan, errorTypeOf, runIn } from "./tracing/opentelemetry.js";
import { callersParent, startStepSpan } from "./tracing/task-spans.js";
import type { Parent } from "./tracing/trace-context.js";
import { encodeJson, parseJson } from "./values.js";
import { pause, Suspended } from "./waits.js";
import type { Fields } from "./wire.js";

export const RETRY_DELAYS_MS = [1000, 2000, 5000, 10_000, 30_000, 60_000]; // those of the attempts of an agent
const WORK_DIGITS = 6; // a task has few functions
const OPTIONS = ["input", "key", "attempts", "retryDelayMs", "timeoutMs"];

/** The options of `RunningTask.step`. */
export interface StepOptions {
  /** What the step works on. A replay notices if it changes, and tells concurrent steps with the same name apart by it. */
  input?: unknown;
  /** Identifies the step among those with its name, in place of its input and its order: for example the id of an invoice. */
  key?: string | number;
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

/** What a step of a framework does beside the usual. */
export interface KeyedOptions {
  /** The step has the error of its agent, which a replay throws again. */
  endsAgent?: boolean;
  /** A replay throws its error again, instead of repeating the step. */
  replaysErrors?: boolean;
  /** The step runs a tool: see `ToolScope`. */
  isTool?: boolean;
  /**
   * Ends the step while its tool goes on as code of the function. The first durable call of the tool
   * waits for this, because inside the step it could neither wait nor store a row.
   */
  leave?: () => Promise<void>;
}

/** The key of the `ToolScope` of this keyed step. */
export function toolKeyOf(name: string, key?: string): string {
  return hash(JSON.stringify([name, key])).slice(0, 16);
}

/** One call of `task.step`, as the program has written it. */
export interface StepPlan extends KeyedOptions {
  name: string;
  work: StepFunction<unknown>;
  /** Called in place of `work`, which still identifies the step in a replay. */
  wrapper?: StepFunction<unknown>;
  input: string;
  attempts?: number;
  key?: string;
  /** `framework`: a replay may skip the step, and repeats it after an error. `cleanup`: no later step handles its error. */
  role?: "framework" | "cleanup";
  /** The tool inside whose step this one runs. */
  outerTool?: ToolScope;
  delaysMs: number[];
  timeoutMs?: number;
}

/** Throws INVALID_REQUEST. */
export function planStep(
  call: string,
  name: string,
  work: StepFunction<unknown>,
  options: StepOptions,
): StepPlan {
  checkName(name, call);
  if (typeof work !== "function") {
    Promise.resolve(work).catch(() => {}); // the program has called the function already
    throw invalidRequest(
      `\`${call}\` needs a function, and not its result: ${call}("${name}", () => write(topic))`,
    );
  }
  if (
    typeof options !== "object" ||
    Object.keys(options ?? {}).some((each) => !OPTIONS.includes(each))
  ) {
    throw invalidRequest(
      `\`${call}\` has only the options ${OPTIONS.join(", ")}; pass arguments with () => write(topic)`,
    );
  }
  const { input, key, attempts, retryDelayMs, timeoutMs } = options ?? {};
  if (key === "" || !["undefined", "string", "number", "bigint"].includes(typeof key))
    throw invalidRequest("`key` must be a text or a number");
  if (attempts !== undefined && !(Number.isInteger(attempts) && attempts >= 1)) {
    throw invalidRequest(`attempts must be a whole number from 1; it is ${attempts}`);
  }
  if (retryDelayMs !== undefined && !attempts)
    throw invalidRequest("`retryDelayMs` of a step needs `attempts`");
  const delaysMs = [retryDelayMs ?? RETRY_DELAYS_MS]
    .flat()
    .map((each) => Math.min(wholeMs(each) ?? 0, DELAY_MS_MAX));
  return {
    name,
    work,
    input: input === undefined ? "" : inputJson(input),
    key: key?.toString(),
    attempts,
    delaysMs,
    timeoutMs: wholeMs(timeoutMs),
  };
}

/** How the journal knows a step or a clean-up. */
export function stepFields(run: Run, kind: "step" | "cleanup", plan: StepPlan): CallFields {
  const { name, input, key } = plan;
  return {
    ...run.describe(kind, name, key ?? input),
    ...(key && { keyed: true, plain: run.digest(input) }),
    args: input ? run.argumentDigests({ input: parseJson(input) }) : {},
  };
}

/** One call of a step in one run. */
export class Step {
  readonly #asCaller = presentContexts(); // the dispatcher starts the step, in the context of any branch
  readonly #traceParent?: Parent;
  #sharesKey = false;
  #thrown?: unknown; // in this run
  #returned?: StoredResult; // in this run
  #signal?: AbortSignal; // of the forms around the step

  constructor(
    private readonly run: Run,
    private readonly plan: StepPlan,
    private readonly scope: Scope,
    private readonly output: () => RunOutput,
  ) {
    this.#traceParent = callersParent(run.link);
  }

  async result(): Promise<unknown> {
    const { run } = this;
    this.#signal = run.signalFor();
    if (!run.link.current.task || run.step)
      return this.#stored(await this.#tryWithoutRows()).result();
    run.becomeDurable();
    for (;;) {
      const outcome = await run.perform(this.#fields(), {
        signal: this.#signal,
        execute: (call) => this.#execute(call),
        outcome: (call) => this.#outcome(call),
      });
      if (outcome) return outcome.result;
    }
  }

  get #replaysErrors(): boolean {
    const { endsAgent, replaysErrors, role } = this.plan;
    return endsAgent || replaysErrors || role !== "framework";
  }

  get #outerSources(): Source[] {
    return this.plan.outerTool?.sources ?? [];
  }

  #fields(): CallFields {
    const { run, plan } = this;
    const { work, input, key, role } = plan;
    const shape = key ? "" : shapeOf(input);
    const namesFunction = !role && !run.hasOlderSteps;
    return {
      ...stepFields(run, "step", plan),
      shape: shape && run.digest(shape),
      work: namesFunction ? run.digest(functionName(work)).slice(0, WORK_DIGITS) : "",
      // Without an input, only its closure says what a step works on.
      unseen: input ? undefined : work,
      optional: role === "framework",
      isNested: Boolean(plan.outerTool),
      ...((role === "cleanup" || plan.outerTool) && { reactsTo: [], joins: false }),
    };
  }

  /** Undefined if the step must run again. */
  async #outcome(call: Call): Promise<{ result: unknown } | undefined> {
    const { run } = this;
    const row = lastRowOf(call);
    const value = asFirstSeen(await run.value(row), () => run) as Fields;
    if (row.kind === "step") {
      if (!row.isOwn && !run.isReadOnly)
        for (const part of value.parts ?? [])
          this.output().add(encodeJson(part, "part"), ...this.#outerSources);
      if (row.isOwn) return { result: this.#returned?.result(value) };
      const onUse = (problem: string) => {
        run.stop(new Mismatch("type", call.record, call, run.link.seal ? "" : problem));
        throw new Suspended();
      };
      return { result: replayedResult(value, onUse) };
    }
    if (this.plan.endsAgent) run.failedAgents.onFailed(call);
    if (row.isOwn) throw this.#thrown;
    if (!this.#replaysErrors && row.ref !== LAST_TRY) return undefined;
    const failure = value.exception && restoredError(value.exception);
    if (row.ref !== LAST_TRY || hasCode(failure, "TASK_FAILED")) throw failure;
    throw taskFailure(value.reason, { state: value.state, isDeliberate: false });
  }

  async #execute(call: Call): Promise<void> {
    const { run } = this;
    const record = recordOf(call);
    const [first] = record.rows;
    const gates = this.scope.form?.gates ?? [];
    this.#sharesKey = first ? !(await run.value(first)).nested_keys : run.snapshot.hasSharedKeys;
    while (!record.ended) {
      const failures = record.rows.filter((row) => row.number > run.store.retriedAt);
      // Inside a running tool, a wait for the end of the run would never end.
      if (!this.plan.outerTool) {
        await run.sleepUntil(call.name, failures.at(-1)?.dueMs ?? 0, this.#signal);
        await this.#untilAdmitted(call);
      }
      for (const gate of gates) gate.countSteps(1);
      try {
        await run.waits.work(() => this.#try(call, failures.length + 1));
      } finally {
        for (const gate of gates) gate.countSteps(-1);
      }
    }
  }

  /** Return when a try may begin. */
  async #untilAdmitted({ name }: Call): Promise<void> {
    const { run } = this;
    await run.beginNewWork();
    if (run.link.isDraining && (await mustHandOver(run, name))) await run.halt();
    for (const gate of this.scope.form?.gates ?? []) await gate.admit(name, this.#signal);
    await run.beginNewWork(); // the function may have ended meanwhile
    this.#signal?.throwIfAborted();
  }

  /** Call the function once, and store its row. */
  async #try(call: Call, number: number): Promise<void> {
    const { run } = this;
    const { began } = recordOf(call);
    const step: StepScope = {
      key: run.stableKey(began),
      sends: [],
      subtasks: new Set(),
      source: new Source(),
      outerSources: this.#outerSources,
      modelCalls: [],
      state: "running",
    };
    const startedMs = performance.now();
    const measured = () => {
      const durationMs = Math.round(performance.now() - startedMs);
      if (durationMs > run.longestStep.durationMs)
        run.longestStep = { name: call.name, durationMs };
      return { durationMs, modelCalls: step.modelCalls };
    };
    let result: unknown;
    try {
      const keys = new StepKeys(step.key, this.#sharesKey);
      result = await this.#callFunction(number, keys, step, call.name);
    } catch (failure) {
      step.state = "failed";
      if (step.source.parts().length) this.output().withdraw(step.source);
      const isInterrupted =
        run.link.stoppedBy || this.#signal?.aborted || failure instanceof Suspended;
      if (hasCode(failure, "RETRY_LATER")) run.deferralsOfSteps.add(failure);
      if (hasCode(failure, "RETRY_LATER") || isInterrupted) throw failure;
      if (run.link.missingKeyIn(failure)) run.rethrow(failure);
      return this.#onFailure(call, { failure, number, measured: measured() });
    }
    step.state = "returned";
    this.#returned = this.#stored(result, call);
    const { value } = this.#returned;
    const parts = step.source.parts();
    const row = newRow("step", began, { value: parts.length ? { ...value, parts } : value });
    await run.end(call, row, { sends: sendItems(step.sends), ...measured() });
  }

  async #onFailure(
    call: Call,
    tried: { failure: unknown; number: number; measured: RowExtras },
  ): Promise<void> {
    const { run } = this;
    const { failure, number, measured } = tried;
    if (run.link.hasEnded) throw new Suspended();
    const error = (!run.link.seal && shortReason(describe(failure))) || className(failure);
    const value: Fields = { nested_keys: !this.#sharesKey };
    const row = newRow("failure", recordOf(call).began, { error, value });
    const final = this.#finalFailure(failure, number);
    if (!final && this.plan.attempts) {
      run.link.client.logger.warn(`try ${number} of the step ${row.name} has failed: ${error}`);
      return run.write(call, row, { ...measured, delayMs: this.#delayMs(number) });
    }
    if (final) {
      row.ref = LAST_TRY;
      Object.assign(value, { reason: shortReason(final.reason), state: final.state });
    }
    this.#thrown = final ?? failure;
    // A last failure without `exception` replays as one that is not deliberate.
    if (this.#replaysErrors || final?.isDeliberate) value.exception = storedError(this.#thrown);
    await run.end(call, row, { ...measured, final: Boolean(final) });
  }

  /** What the caller gets if the step has no further try. */
  #finalFailure(failure: unknown, number: number): TaskFailed | undefined {
    const { name, attempts } = this.plan;
    if (hasCode<TaskFailed>(failure, "TASK_FAILED")) return failure;
    if (!attempts || number < attempts) return undefined;
    const final = taskFailure(
      `the step ${name} has failed in try ${number}: ${describe(failure)}`,
      { isDeliberate: false },
    );
    final.cause = failure;
    return final;
  }

  /** The pause after so many failed tries. */
  #delayMs(failures: number): number {
    const { delaysMs } = this.plan;
    return delaysMs[failures - 1] ?? delaysMs.at(-1) ?? 0;
  }

  /**
   * Run a step that stores no rows: inside another step, or for a message that belongs to no task.
   */
  async #tryWithoutRows(): Promise<unknown> {
    const { step, link } = this.run;
    const outer = step && this.scope.keys;
    const name = [this.scope.form?.path, this.plan.name].filter(Boolean).join("/");
    const key = outer?.next(name, this.plan.key ?? this.plan.input) ?? newId();
    for (let number = 1; ; number++) {
      this.#signal?.throwIfAborted();
      try {
        return await this.#callFunction(number, new StepKeys(key, outer?.isShared), step);
      } catch (failure) {
        if (hasCode(failure, "RETRY_LATER") || !this.plan.attempts) throw failure;
        if (step && link.missingKeyIn(failure)) throw failure; // the outer step stops the run
        const final = this.#finalFailure(failure, number);
        if (final) throw final;
      }
      await pause(this.#delayMs(number), link.signal);
    }
  }

  /** JavaScript cannot stop a function that ignores its signal, so after the time limit, it runs alone. */
  async #callFunction(
    number: number,
    keys: StepKeys,
    step?: StepScope,
    storedName?: string,
  ): Promise<unknown> {
    const { name, timeoutMs } = this.plan;
    const work = this.plan.wrapper ?? this.plan.work;
    const scope: Scope = { ...this.scope, step, keys, tool: undefined };
    const stopping = new AbortController();
    const running: RunningStep = {
      key: keys.own,
      signal: stopping.signal,
      emit: (value) => runFunction(scope, () => scope.task.emit(value)),
      send: (...message) => runFunction(scope, () => scope.task.send(...message)),
    };
    let timer: ReturnType<typeof setTimeout> | undefined;
    let onCanceled = () => {};
    const span = startStepSpan(this.run.link, this.#traceParent, { name, number });
    let errorType: string | undefined;
    try {
      return await new Promise((resolve, reject) => {
        onCanceled = () => {
          stopping.abort(this.#signal?.reason);
          reject(this.#signal?.reason);
        };
        this.#signal?.addEventListener("abort", onCanceled);
        if (timeoutMs && timeoutMs <= TIMER_MAX_MS) {
          const text = `the step ${name} took longer than ${timeoutMs / 1000} s`;
          timer = setTimeout(
            () => stopping.abort(new DOMException(text, "TimeoutError")),
            timeoutMs,
          );
          stopping.signal.addEventListener("abort", () => reject(stopping.signal.reason));
        }
        if (this.plan.isTool && step && storedName) {
          const abandon = () => {
            stopping.abort(new Suspended());
            reject(stopping.signal.reason);
          };
          const { key, leave } = this.plan;
          const sources = [step.source, ...step.outerSources];
          scope.tool = { key: toolKeyOf(name, key), sources, abandon, leave };
        }
        const traced = () => runIn(span, this.#traceParent, () => work(running));
        const call = () => this.#asCaller(() => runFunction(scope, traced));
        this.run.tries.run({ name: storedName, stopping }, call).then(resolve, reject);
      });
    } catch (failure) {
      errorType = errorTypeOf(failure);
      throw deciding(failure, (each) => hasCode(each, "TASK_FAILED"));
    } finally {
      endSpan(span, errorType);
      clearTimeout(timer);
      this.#signal?.removeEventListener("abort", onCanceled);
    }
  }

  /** Warns if a replay would lack a part of the result. Without a call, there is no row. */
  #stored(result: unknown, call?: Call): StoredResult {
    const { link } = this.run;
    const stored = storedResult(result);
    const warn = (places: string, textFor: (what: string) => string) => {
      const name = this.run.storedName(this.plan.name);
      const text = textFor(`${link.seal ? "a part of the result" : places} of the step ${name}`);
      if (call) this.run.addWarning(name, "unstored", shortReason(text));
      else link.client.logger.warn(text);
    };
    if (stored.hidden) warn(stored.hidden, hiddenDataText);
    if (stored.lost.length)
      warn(
        stored.lost.join(", "),
        (what) => `JSON cannot represent ${what}: a replay that uses it pauses`,
      );
    return stored;
  }
}
