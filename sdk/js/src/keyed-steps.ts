/**
 * The rows of a running task for the adapters of agent frameworks. docs/design/frameworks.md has the reasons.
 *
 * A framework skips and repeats calls, so its steps use the option `key` of `RunningTask.step`.
 */

import { runFunction, scopeOf } from "./context.js";
import { resultIn } from "./history.js";
import { Mismatch } from "./replay/calls.js";
import { newRow, type Recorded, type Row } from "./replay/journal.js";
import type { Run, ToolScope } from "./run.js";
import type { RunningTask } from "./running-task.js";
import { StepStore } from "./step-store.js";
import { type KeyedOptions, type StepFunction, toolKeyOf } from "./steps.js";
import { type Usage, usageIn } from "./usage.js";
import { Suspended } from "./waits.js";
import type { Fields } from "./wire.js";

const HISTORY = 1; // `ref` of a checkpoint with a whole conversation

/** @internal */
export class KeyedSteps {
  readonly #run: Run;

  constructor(private readonly task: RunningTask) {
    this.#run = task.run;
  }

  get isSealed(): boolean {
    return Boolean(this.#run.link.seal);
  }

  /** If the function ends with this error, its task gets no further attempt. */
  makeFinal(failure: Error): void {
    this.#run.link.makeFinal(failure);
  }

  warn(text: string): void {
    this.#run.link.client.logger.warn(text);
  }

  /** Whether the caller runs inside a step. */
  get isInStep(): boolean {
    return Boolean(this.#run.step);
  }

  /** See `Run.tool`. */
  get tool(): ToolScope | undefined {
    return this.#run.tool;
  }

  /** The key of the tool to which the caller belongs, also after the tool has left its step. */
  get toolKey(): string | undefined {
    return scopeOf(this.#run.link)?.tool?.key;
  }

  /** Repeat a tool whose step has no result. Its calls find the records that they have made inside it. */
  repeatTool<T>(name: string, key: string, work: () => T): T {
    const { link } = this.#run;
    const scope = scopeOf(link) ?? { task: this.task, link };
    const tool = { sources: [], abandon() {}, ...this.tool, key: toolKeyOf(name, key) };
    return runFunction({ ...scope, tool }, work);
  }

  /** Whether `step` stores a row for the caller. */
  get canStore(): boolean {
    return Boolean(this.task.id) && (!this.isInStep || Boolean(this.tool));
  }

  /** The stored JSON for this key, or else the result of the function. */
  step(
    name: string,
    key: string,
    work: StepFunction<unknown>,
    options: KeyedOptions = {},
  ): Promise<unknown> {
    if (!this.tool) return this.task.keyedStep(name, key, work, options);
    return this.#run.forFunction(this.#stepInTool(name, key, work, options));
  }

  async #stepInTool(
    name: string,
    key: string,
    work: StepFunction<unknown>,
    options: KeyedOptions,
  ): Promise<unknown> {
    const { task } = this;
    const { link } = this.#run;
    const outerTool = this.tool as ToolScope;
    const hasRecord = this.hasStep(name, key);
    let started: Promise<unknown> | undefined;
    const start: StepFunction<unknown> = (step) => {
      started = (async () => work(step))();
      return started;
    };
    try {
      return await runFunction({ task, link, form: this.#run.form }, () =>
        task.keyedStep(name, key, start, { ...options, outerTool }),
      );
    } catch (failure) {
      if (!(failure instanceof Suspended)) throw failure;
      // Another branch has ended the run. The tool may finish like any step, unless it would repeat work.
      if (!hasRecord && !this.#run.mismatch) return started ?? task.keyedStep(name, key, work);
      outerTool.abandon();
      throw failure;
    }
  }

  /** Whether an earlier run has stored a result or a final failure, and this run has not used it. */
  hasStep(name: string, key: string): boolean {
    return this.unusedStep(name, key) !== undefined;
  }

  /** The record of such a step. */
  unusedStep(name: string, key: string): Recorded | undefined {
    return this.unusedRecords(name, key).find(
      ({ ended }) => ended && (ended.final || !ended.error),
    );
  }

  /** The records that further steps with this key get, in their order. Some have no outcome. */
  unusedRecords(name: string, key: string): Recorded[] {
    const run = this.#run;
    return run.replay.matcher.index.keyed(run.describe("step", name, key));
  }

  /**
   * Whether an earlier run has gone on without a result of the next step with this key: after the
   * step and its retries had failed, it has made another call.
   */
  hasGoneOnWithout(name: string, key: string): boolean {
    const [failed] = this.unusedRecords(name, key);
    if (!failed?.ended?.error) return false;
    const { records } = this.#run.replay.journal;
    for (const { began, ended } of records.slice(records.lastIndexOf(failed) + 1)) {
      const isRetry = began.name === failed.began.name && began.key === failed.began.key;
      if (isRetry && ended && !ended.error) return false;
      if (!isRetry && began.after >= failed.ended.at) return true;
    }
    return false;
  }

  /** The record of a question or a subtask with this name that this run has not repeated. */
  unusedCall(name: string): Recorded | undefined {
    const stored = this.#run.storedName(name);
    const { records } = this.#run.replay.journal;
    return records.findLast(({ began, isClaimed }) => began.name === stored && !isClaimed);
  }

  /** Whether the question of this record has got a no. */
  async isRefused({ began, rows, ended }: Recorded): Promise<boolean> {
    const run = this.#run;
    const value = ended
      ? await run.value(rows.at(-1) as Row)
      : run.snapshot.answerTo(began)?.row.value;
    return value !== undefined && resultIn(value) === false;
  }

  /** Pause the task, because the agent would go on without this record. The promise never settles. */
  pauseFor(unused: Recorded, advice: string): Promise<never> {
    const pausing = this.#run.pause(new Mismatch("unused", unused, undefined, advice));
    this.tool?.abandon();
    return this.#run.forFunction(pausing);
  }

  /** Tell the log and the timeline of the task once that a call is less durable than it seems. */
  notify(name: string, code: string, text: string): void {
    this.#run.addWarning(this.#run.storedName(name), code, text);
  }

  /** An agent begins with this step, perhaps as the backup of a failed one. */
  onAgentBegun(firstStep: string): void {
    this.#run.failedAgents.onBegun(this.#run.storedName(firstStep));
  }

  /** Throw the stored error of an agent. If there is none, store `failure` first. */
  async throwFromStep(name: string, key: string, failure: unknown): Promise<void> {
    await this.task.keyedStep(name, key, () => Promise.reject(failure), { endsAgent: true });
  }

  /** Whether `throwFromStep` would throw a stored error. */
  hasError(name: string, key: string): boolean {
    return this.unusedRecords(name, key).some(({ ended }) => ended?.error);
  }

  /** If the function ends with this error, the next attempt comes no earlier. */
  retryAfter(failure: Error, delayMs: number): void {
    const { link } = this.#run;
    link.retryDelaysMs ??= new Map();
    link.retryDelaysMs.set(failure, delayMs);
  }

  /** Whether the caller has answered the question with this name, and this run has not used the answer. */
  hasAnswer(name: string): boolean {
    const { replay, snapshot } = this.#run;
    const stored = this.#run.storedName(name);
    const isInJournal = replay.journal.records.some(
      ({ began, ended, isClaimed }) => began.name === stored && ended && !isClaimed,
    );
    return (
      isInJournal || snapshot.answered.some((each) => each.row.name === stored && !each.stored)
    );
  }

  /** Store a JSON value for later tasks. */
  addHistory(value: unknown): Promise<void> {
    const run = this.#run;
    const add = async () => {
      await run.beginNewWork();
      await run.record(
        newRow(
          "checkpoint",
          { name: run.storedName("checkpoint"), key: run.digest() },
          { ref: HISTORY, value: { result: value } },
        ),
      );
    };
    return run.forFunction(add());
  }

  /** What another task of this mailbox has added. Throws NotFound if it is gone, and NOT_SEALED if it had another caller. */
  async historiesOf(earlierTask: string): Promise<Fields[]> {
    const store = new StepStore(this.#run.link, earlierTask, true);
    const rows = (await store.load()).filter(
      (row) => row.kind === "checkpoint" && row.ref === HISTORY,
    );
    return Promise.all(rows.map(async (row) => (await store.value(row)).result));
  }

  /** The reply to TASK.GET, with the input. */
  details(): Promise<Fields> {
    const { link } = this.#run;
    return link.read("TASK.GET", link.name, { limit: 0, details: true });
  }

  /** What the task and its subtasks have stored so far. */
  async usage(): Promise<Usage | undefined> {
    const { link } = this.#run;
    return this.task.id
      ? usageIn(await link.read("TASK.GET", link.name, { limit: 0 })).usage
      : undefined;
  }

  /** The reply to TASK.LIST for this mailbox. */
  listTasks(filters: Fields): Promise<Fields> {
    const { link } = this.#run;
    return link.repeat((lease) => link.client.command("TASK.LIST", [lease.mailAddress], filters));
  }
}
