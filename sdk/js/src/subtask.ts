/** A child as its parent has it: the run can end while it waits for the result, and later runs find the result in a row. */

import { TaskFailed } from "./errors.js";
import { type Call, newRow } from "./history.js";
import { shortReason } from "./reason.js";
import type { CallOptions } from "./retry.js";
import type { Run } from "./run.js";
import { type Completed, type Part, type StreamOptions, Task } from "./task.js";
import { jsonCopy } from "./values.js";
import { Suspended } from "./waits.js";
import type { Fields } from "./wire.js";

/** What a run knows of a child. */
export interface Child {
  /** Empty: no agent fits. */
  id: string;
  /** For the row of its result; absent inside a step. */
  call?: Call;
  /** Absent if this run has not submitted the child. */
  node?: string;
  /** An earlier run has started the child. */
  isKnown?: boolean;
  /** The value of the row of its result. */
  outcome?: Fields;
}

/** @internal */
export class Subtask extends Task {
  readonly #run: Run;
  readonly #child: Child;
  #needsRow: boolean;

  constructor(run: Run, child: Child) {
    super(run.link.client, child.id);
    this.#run = run;
    this.#child = child;
    this.#needsRow = !child.outcome;
  }

  protected override async completed(options: CallOptions): Promise<Completed> {
    const { outcome = {} } = this.#child;
    if ("result" in outcome) return { result: outcome.result };
    if ("reason" in outcome) throw new TaskFailed(outcome.reason, outcome.state);
    if (this.#run.link.hasEnded) return super.completed(options);
    return this.#run.forFunction(this.#recorded(options));
  }

  protected override loaded(completed: Completed, signal?: AbortSignal): Promise<unknown> {
    return this.#run.waits.work(() => super.loaded(completed, signal));
  }

  /** The run does not end meanwhile, because its task would not continue for a part. */
  protected override async *parts(options: StreamOptions): AsyncGenerator<Part, string | undefined, void> {
    const { waits, isCollecting } = this.#run;
    if (isCollecting) return undefined;
    waits.addWork(1);
    try {
      return yield* super.parts(options);
    } finally {
      waits.addWork(-1);
    }
  }

  async #recorded(options: CallOptions): Promise<Completed> {
    let completed: Completed;
    try {
      completed = await this.#waitForEnd(options);
    } catch (failure) {
      // A function without steps can follow its child beyond its own end.
      if (failure instanceof Suspended && !this.#run.isDurable) return super.completed(options);
      if (!(failure instanceof TaskFailed)) throw failure;
      await this.#record({ reason: shortReason(failure.reason), state: failure.state }, failure.state);
      throw failure;
    }
    const isPlain = !completed.hasFiles && !completed.resultObject; // others stay with the child
    await this.#record(isPlain ? { result: jsonCopy(completed.result, "result") } : {});
    return completed;
  }

  async #waitForEnd(options: CallOptions): Promise<Completed> {
    const run = this.#run;
    const { node, isKnown, outcome } = this.#child;
    if (!outcome && run.isCollecting) await run.halt();
    await run.waits.enter();
    const keepsWorker = options.timeoutMs !== undefined || run.step || !node;
    if (keepsWorker) return run.waits.work(() => super.completed(options));
    // On a slow connection, each run would otherwise end before it has the reply.
    const completed = isKnown && run.isDurable && (await run.waits.work(() => this.completedNow(options)));
    return completed || run.waits.wait({ child: node }, (signal) => super.completed({ signal }), options.signal);
  }

  async #record(outcome: Fields, error?: string): Promise<void> {
    const { call } = this.#child;
    if (!this.#needsRow || !call) return;
    this.#needsRow = false;
    const isSecret = this.isSealed && !this.#run.link.seal; // the rows of a plain parent are plain
    await this.#run.record(newRow("result", call, { value: { id: this.id, ...(isSecret ? {} : outcome) }, error }));
  }
}
