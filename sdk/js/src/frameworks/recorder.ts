/**
 * Finds the records of the model requests and tool calls that a framework makes in its own way.
 * docs/design/frameworks.md has the reasons.
 *
 * A *branch* is the function, an explicit form, or the step of a tool. In its branch,
 *
 *     a request gets the response   of an equal request, or else of the one at its place in the order
 *     a tool call gets the result   of the call with the same name, arguments and occurrence
 *
 * Order means nothing once two requests of a branch have overlapped. A request without a record goes
 * to the model, whose new response can lead elsewhere. So the task pauses before it would leave a
 * finished tool or an approval unused.
 */

import { hasCode } from "../failures.js";
import { hash } from "../history.js";
import { KeyedSteps } from "../keyed-steps.js";
import { Mismatch } from "../replay/calls.js";
import { entryOf } from "../replay/collections.js";
import type { Recorded, Row } from "../replay/journal.js";
import type { Run, Supervisor } from "../run.js";
import type { RunningTask } from "../running-task.js";
import { restoredError } from "../stored-errors.js";
import { pause, SETTLE_MS } from "../waits.js";
import { shortName } from "./output.js";
import { reports } from "./provider-errors.js";

const SIBLING_MS = 1000; // the tools of one response begin almost together
const PARALLEL_MS = 10_000; // a parallel agent can do unrecorded work before it repeats its tools
const ADVICE = "restore its tool, or give each parallel agent a `task.branch`";

/** What the row of a call says about it, in the field `mark` of its result or its error. @internal */
export interface Mark {
  /** Of a request: the key of its step. */
  key?: string;
  /** Of a request, while the order counts. */
  place?: string;
  /** The provider has refused the request, so only an equal one gets this record. */
  isRefusal?: boolean;
  /** Of a tool call. */
  branch?: string;
}

/** @internal */
export interface ModelRequest {
  /** The name of its step. */
  name: string;
  /** Requests with the same line have an order, for example those for one model. */
  line: string;
  content: string;
  /** Divides a branch further. */
  group?: string;
}

/** Runs the step of a request. Its function must put `mark()` into the result. @internal */
export type RequestStep<T> = (key: string, mark: () => Mark) => Promise<T>;

/** An error that the framework has got, and may report as its own. @internal */
export interface Setback {
  error?: unknown;
  /** The status of HTTP. */
  status?: number;
  /** The error of the failed step. Without it, the journal has the setback as a result. */
  ofStep?: unknown;
  retryAfterMs?: number;
}

class Branch {
  isOrdered = true;
  openRequests = 0;
  /** A request has got no record in this run. */
  hasNewResponse = false;
  /** No earlier run has come past such a call, so a record at a later place is a parallel agent's. */
  hasNewTool = false;
  /** Those since the latest success. */
  setbacks: Setback[] = [];
  readonly counts = new Map<string, number>();

  constructor(readonly id: string) {}
}

interface Marked {
  record: Recorded;
  mark: Mark;
}

/** The records of earlier runs. */
interface Earlier {
  requestsByPlace: Map<string, Marked[]>;
  toolsByBranch: Map<string, Recorded[]>;
}

/** @internal */
export class Recorder implements Supervisor {
  deciding?: unknown;
  /** How many requests it has seen. */
  requestCount = 0;
  readonly steps: KeyedSteps;
  readonly #run: Run;
  readonly #branches = new Map<string, Branch>();
  readonly #approvals = new Map<string, Recorded[]>(); // by their stored names
  #earlier?: Promise<Earlier>;

  private constructor(task: RunningTask) {
    this.#run = task.run;
    this.steps = new KeyedSteps(task);
    for (const record of this.#run.replay.journal.records) {
      const { kind, name } = record.began;
      if (kind === "answer" && record.isKeyed)
        entryOf(this.#approvals, name, () => []).push(record);
    }
  }

  static of(task: RunningTask): Recorder {
    task.run.supervisor ??= new Recorder(task);
    return task.run.supervisor as Recorder;
  }

  #branch(group = ""): Branch {
    const { floor, form } = this.#run;
    const id = digest(floor, form?.path, this.steps.toolKey, group);
    return entryOf(this.#branches, id, () => new Branch(id));
  }

  // --- Requests -------------------------------------------------------------------------------------------------

  /** Run the step of a request, with the key of the record that it gets. */
  async request<T extends { mark?: Mark }>(
    { name, line, content, group }: ModelRequest,
    step: RequestStep<T>,
  ): Promise<T> {
    const branch = this.#branch(group);
    const count = branch.counts.get(line) ?? 0;
    const place = digest(branch.id, line, count);
    const ownKey = digest(this.steps.toolKey, group, line, content);
    this.requestCount++;
    branch.openRequests++;
    branch.isOrdered &&= branch.openRequests === 1;
    try {
      const hasEqual = this.steps.unusedRecords(name, ownKey).some(({ ended }) => ended);
      const key = (!hasEqual && (await this.#keyAt(place, branch))) || ownKey;
      const result = await step(key, () => {
        branch.hasNewResponse = true;
        return { key, place: branch.isOrdered ? place : undefined };
      });
      if (key !== ownKey) {
        const text =
          "a request differs from its record, and has got the response at its place in the order";
        this.steps.notify(name, "changed", text);
      }
      branch.isOrdered &&= result.mark?.place !== undefined;
      branch.counts.set(line, count + 1);
      return result;
    } finally {
      branch.openRequests--;
    }
  }

  async #keyAt(place: string, branch: Branch): Promise<string | undefined> {
    if (!branch.isOrdered || branch.hasNewTool) return undefined;
    const { requestsByPlace } = await this.#loadEarlier();
    const found = requestsByPlace.get(place)?.find(({ record }) => !record.isClaimed);
    // Another request may have begun meanwhile.
    return branch.isOrdered && !found?.mark.isRefusal ? found?.mark.key : undefined;
  }

  // --- Tools ----------------------------------------------------------------------------------------------------

  /** Counts a call of a tool. Returns the name and the key of its step, and the mark for its result. */
  toolStep(
    toolName: string,
    inputJson: string,
    group?: string,
  ): { name: string; key: string; mark: Mark } {
    const { id, counts } = this.#branch(group);
    const call = digest(id, toolName, inputJson);
    const count = (counts.get(call) ?? 0) + 1;
    counts.set(call, count);
    return { name: `tool ${shortName(toolName)}`, key: `${call} ${count}`, mark: { branch: id } };
  }

  /** Return if the caller may begin a call that has no record. Otherwise the task pauses. */
  async beforeNewCall(group?: string): Promise<void> {
    const run = this.#run;
    const branch = this.#branch(group);
    const scope = run.form ? run.numberFor(run.form.path) : 0;
    const approvals = this.steps.isInStep ? [] : await this.#unusedApprovals();
    const needed = [
      ...((await this.#loadEarlier()).toolsByBranch.get(branch.id) ?? []),
      ...approvals.filter(({ began }) => began.scope === scope),
    ];
    for (const record of needed) {
      const endMs = performance.now() + (branch.isOrdered ? SIBLING_MS : PARALLEL_MS);
      while (!record.isClaimed && performance.now() < endMs)
        await run.waits.work(() => pause(SETTLE_MS));
      if (!record.isClaimed) await this.steps.pauseFor(record, ADVICE);
    }
    branch.hasNewTool = true;
  }

  /** Whether an earlier run has asked about a tool call under this name, and this run has not. */
  hasApproval(name: string): boolean {
    const stored = this.#run.storedName(name);
    return this.#approvals.get(stored)?.some(({ isClaimed }) => !isClaimed) ?? false;
  }

  /** The questions about tool calls that this run has not repeated, without the refused ones. */
  async #unusedApprovals(): Promise<Recorded[]> {
    const unused = [];
    for (const record of [...this.#approvals.values()].flat()) {
      if (record.isClaimed || record.isSaved || record.dropped) continue;
      if (!(await this.steps.isRefused(record))) unused.push(record);
    }
    return unused;
  }

  /** Only the first call without an equal record needs the marks, so a plain replay reads none. */
  #loadEarlier(): Promise<Earlier> {
    const load = async () => {
      const earlier: Earlier = { requestsByPlace: new Map(), toolsByBranch: new Map() };
      for (const record of [...this.#run.replay.journal.records]) {
        if (record.isClaimed || !record.ended || !record.began.optional || !record.rows.length)
          continue;
        const { result, exception } = await this.#run.value(record.rows.at(-1) as Row);
        const mark: Mark = Object(exception ? restoredError(exception) : result).mark ?? {};
        if (mark.place)
          entryOf(earlier.requestsByPlace, mark.place, () => []).push({ record, mark });
        if (mark.branch && !record.isSaved)
          entryOf(earlier.toolsByBranch, mark.branch, () => []).push(record);
      }
      return earlier;
    };
    this.#earlier ??= load();
    return this.#earlier;
  }

  // --- Errors, and the end of the function ----------------------------------------------------------------------

  /** Around each call of the framework: remember an error that the worker must get. */
  async guard<T>(call: () => Promise<T>): Promise<T> {
    if (this.deciding) throw this.deciding;
    try {
      return await call();
    } catch (failure) {
      if (isForWorker(failure) || this.#run.link.isInvalidCall(failure)) this.deciding ??= failure;
      throw failure;
    }
  }

  /** The framework gets an error, or without one a success. */
  onOutcome(setback?: Setback): void {
    const branch = this.#branch();
    if (setback) branch.setbacks.push(setback);
    else branch.setbacks = [];
  }

  async onReturned(): Promise<void> {
    const run = this.#run;
    if (run.waits.isOver || run.mismatch) return;
    if (this.deciding) throw this.deciding;
    // A timeout can end a replay before its tools, so only a new response shows another path.
    const diverged = [...this.#branches.values()].filter((branch) => branch.hasNewResponse);
    const earlier = diverged.length ? await this.#loadEarlier() : undefined;
    const tools = diverged.flatMap(({ id }) => earlier?.toolsByBranch.get(id) ?? []);
    const unused = tools.find(({ isClaimed }) => !isClaimed) ?? (await this.#unusedApprovals())[0];
    if (unused) run.stop(new Mismatch("unused", unused, undefined, ADVICE));
  }

  onThrown(failure: unknown): unknown[] {
    if (!(failure instanceof Error)) return [];
    const reported = [];
    for (const { setbacks } of this.#branches.values()) {
      const last = setbacks.findLast(({ error, status }) => reports(failure, error, status));
      if (!last) continue;
      // Another attempt would get the same recorded error.
      if (!last.ofStep && !isForWorker(failure)) this.steps.makeFinal(failure);
      if (last.retryAfterMs) this.steps.retryAfter(failure, last.retryAfterMs);
      reported.push(...setbacks.flatMap(({ ofStep }) => ofStep ?? []));
    }
    return reported;
  }
}

/** Whether an error decides what happens to the task. @internal */
export function isForWorker(failure: unknown): boolean {
  return hasCode(failure, "TASK_FAILED") || hasCode(failure, "RETRY_LATER");
}

function digest(...parts: unknown[]): string {
  return hash(JSON.stringify(parts)).slice(0, 20);
}
