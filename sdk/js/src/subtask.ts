/** A child as its parent has it: the run can end while it waits for the result, and later runs find the result in a row. */

import { type Mq9Error, RequestTimeout, TaskFailed } from "./errors.js";
import { taskFailure } from "./failures.js";
import { asFirstSeen } from "./older-numbers.js";
import { shortReason } from "./reason.js";
import type { Call, CallFields } from "./replay/calls.js";
import { recordOf } from "./replay/calls.js";
import { newRow } from "./replay/journal.js";
import { lastRowOf } from "./replay/machine.js";
import type { CallOptions } from "./retry.js";
import type { Run } from "./run.js";
import { restoredError, storedError } from "./stored-errors.js";
import { type Completed, type Part, type StreamOptions, Task } from "./task.js";
import { WaitTrace } from "./tracing/task-spans.js";
import { storedCopy } from "./values.js";
import { Suspended } from "./waits.js";
import type { Fields } from "./wire.js";

/** What a run knows of a child. */
export interface Child {
  /** The id of the subtask; empty if the broker has refused it. */
  id: string;
  /** The call for the row of the subtask's result; absent inside a step. */
  call?: CallFields;
  /** Absent if this run has not submitted the child. */
  node?: string;
  /** An earlier run has started the child. */
  isKnown?: boolean;
  /** Why the broker has refused it in this run. */
  refusal?: Mq9Error;
}

/** @internal */
export class Subtask extends Task {
  readonly #run: Run;
  readonly #child: Child;
  readonly #name?: string;
  /** Whether an earlier run may have waited for the child, without a journal that shows it. */
  readonly #mayRepeatWait: boolean;
  #end?: Completed | TaskFailed; // if this run has seen it

  constructor(run: Run, child: Child, name?: string) {
    super(run.link.client, child.id);
    this.#run = run;
    this.#child = child;
    this.#name = name;
    this.#mayRepeatWait = Boolean(child.isKnown) && !run.isDurable;
  }

  protected override request<T>(send: () => Promise<T>): Promise<T> {
    return this.#run.link.outlastOutage(send);
  }

  protected override async completed(options: CallOptions): Promise<Completed> {
    const run = this.#run;
    const { call } = this.#child;
    if (run.link.hasEnded) return super.completed(options);
    if (!call || run.step) return run.waits.work(() => super.completed(options));
    const signal = run.signalFor(options.signal);
    const trace = this.#mayRepeatWait ? undefined : WaitTrace.begin(run, "subtask", this.#name);
    const rethrow = (failure: unknown) => run.rethrow(failure);
    const completed = run.perform(call, {
      signal,
      look: () => this.#look().catch(rethrow),
      execute: async (call) => {
        await this.#execute(call, { ...options, signal }).catch(rethrow);
        trace?.onRecorded(call, this.#end instanceof TaskFailed ? this.#end.code : undefined);
      },
      outcome: (call) => this.#outcome(call).catch(rethrow),
    });
    return run.forFunction(completed).catch((failure) => {
      if (!(failure instanceof Suspended)) throw failure;
      return super.completed(options); // a function without steps can follow its child beyond its own end
    });
  }

  protected override loaded(completed: Completed, options: CallOptions): Promise<unknown> {
    const run = this.#run;
    return run.waits.work(async () =>
      asFirstSeen(await super.loaded(completed, options), () => run),
    );
  }

  /** The run does not end meanwhile, because its task would not continue for a part. */
  protected override async *parts(
    options: StreamOptions,
  ): AsyncGenerator<Part, string | undefined, void> {
    const { waits, isReadOnly } = this.#run;
    if (isReadOnly) return undefined;
    waits.addWork(1);
    try {
      return yield* super.parts(options);
    } finally {
      waits.addWork(-1);
    }
  }

  /**
   * Ask whether the subtask has ended. On a slow connection, each run would otherwise end before it
   * has the reply.
   */
  async #look(): Promise<number | undefined> {
    const { isKnown } = this.#child;
    this.#child.isKnown = true; // when a parked run continues
    if (!isKnown || !this.#run.isDurable) return undefined;
    const { status, hasFiles, isDeliberate } = await this.statusNow();
    if (!status.hasEnded) return undefined;
    this.#end =
      status.state === "completed"
        ? { ...status, hasFiles }
        : taskFailure(status.reason, { state: status.state, isDeliberate });
    return status.updatedMs;
  }

  async #execute(call: Call, options: CallOptions): Promise<void> {
    const run = this.#run;
    const { began } = recordOf(call);
    try {
      this.#end ??= await this.#waitForEnd(options);
    } catch (failure) {
      if (failure instanceof RequestTimeout) {
        return run.end(
          call,
          newRow("result", began, {
            value: { exception: storedError(failure) },
            error: failure.code,
          }),
        );
      }
      if (!(failure instanceof TaskFailed)) throw failure;
      this.#end = failure;
    }
    const error = this.#end instanceof TaskFailed ? this.#end.state : undefined;
    const value = { id: this.id, node: this.#child.node, ...this.#storedFields(this.#end) };
    await run.end(call, newRow("result", began, { value, error }), { final: Boolean(error) });
  }

  async #waitForEnd(options: CallOptions): Promise<Completed> {
    const run = this.#run;
    const { node } = this.#child;
    await run.beginNewWork();
    const keepsWorker = options.timeoutMs !== undefined || !node;
    if (keepsWorker) return run.waits.work(() => super.completed(options));
    return run.waits.wait({ child: node }, (signal) => super.completed({ signal }), options.signal);
  }

  /** Files and large results stay with the child. So do its secrets, because the rows of a plain parent are plain. */
  #storedFields(end: Completed | TaskFailed): Fields {
    if (this.isSealed && !this.#run.link.seal) return {};
    if (end instanceof TaskFailed) return { reason: shortReason(end.reason), state: end.state };
    return end.hasFiles || end.resultObject ? {} : { result: storedCopy(end.result, "result") };
  }

  async #outcome(call: Call): Promise<Completed> {
    const row = lastRowOf(call);
    const value = await this.#run.value(row);
    if (value.exception) throw restoredError(value.exception);
    if (!row.isOwn && "result" in value) this.#end = { result: value.result };
    if (!row.isOwn && "reason" in value) this.#end = new TaskFailed(value.reason, value.state);
    if (this.#end instanceof TaskFailed) throw this.#end;
    return this.#end ?? super.completed({});
  }
}
