/**
 * Runs a function for each item, up to a limit at a time, and records the order of completion.
 *
 * The row `NAME:start` fixes the limit and the order in which the items start. The *position* of an
 * item is its place in this order. A *coordinator* then makes one call `NAME:done` after another.
 * The outcome of each is the positions that have completed since the previous one, or the decision
 * to stop.
 *
 * Items start, results are handed out, and items are canceled only in reaction to such an outcome.
 * So a replay does the same at the same point of the journal, however long its I/O takes. The
 * coordinator makes each call as soon as the previous one has ended, and not when an item ends.
 * Otherwise the call would count as a reaction to the error of an item, and make that error final.
 */

import type { Scope } from "../context.js";
import { Mismatch } from "../replay/calls.js";
import type { Run } from "../run.js";
import { Changes } from "./changes.js";
import { DONE, decide, FanOutFailed, START } from "./decisions.js";
import { type FanOutPlan, indexesFor } from "./fan-out-plan.js";
import { Gate } from "./gates.js";
import { inScope } from "./scopes.js";
import { ownSignal } from "./signals.js";

/** Why a fan-out has ended early. `recorded` is the error of its last decision. */
interface Stop {
  failure: unknown;
  recorded?: FanOutFailed;
}

/** One fan-out in one run. Its *consumer* is the loop over `results`. */
export class FanOut<Item, Result> {
  readonly #gate: Gate;
  readonly #changes = new Changes();
  #hasEnded = false; // the coordinator
  #stop?: Stop;

  // From the first row.
  #id = "";
  #limit = 0;
  #indexes: number[] = []; // in `plan.items`, by position

  // The items, by position. An open item has started, and no outcome has named it yet.
  #startedCount = 0;
  readonly #open = new Map<number, AbortController>();
  readonly #ended = new Set<number>(); // the open ones whose function has ended, in this order
  readonly #completed: number[] = []; // in the order of the outcomes
  readonly #outcomes = new Map<number, PromiseSettledResult<Result>>();

  // The consumer.
  #consumedCount = 0;
  #isWaiting = false;
  #hasLeft = false;

  constructor(
    private readonly run: Run,
    private readonly scope: Scope,
    private readonly plan: FanOutPlan<Item, Result>,
  ) {
    this.#gate = new Gate(run);
  }

  // --- For the consumer --------------------------------------------------------------------------

  /** The index and the result of each item, in the order of completion. */
  async *results(): AsyncGenerator<[index: number, result: Result], void, void> {
    await this.#recordStart();
    void inScope(this.run, this.scope, { name: this.#id }, () => this.#coordinate());
    try {
      for (let next = await this.#nextResult(); next; next = await this.#nextResult()) yield next;
    } finally {
      // A loop does not say whether its body has failed. `#isConfirmed` covers that case.
      this.#hasLeft = true;
      this.#changes.notify();
      await this.#changes.until(() => this.#hasEnded);
      this.run.dispatcher.stoppedFanOuts.delete(this);
    }
  }

  /** The results in the order of the items. */
  async allResults(): Promise<Result[]> {
    const results = new Array<Result>(this.plan.items.length);
    for await (const [index, result] of this.results()) results[index] = result;
    return results;
  }

  async #recordStart(): Promise<void> {
    const { name, limit, keys } = this.plan;
    const start = await decide(this.run, name + START, (id) => ({ id, limit, keys }));
    const indexes = indexesFor(this.plan, start.keys);
    if (!indexes) {
      const detail = `other items for "${this.run.storedName(name)}"`;
      return this.run.forFunction(
        this.run.pause(new Mismatch("items", undefined, undefined, detail)),
      );
    }
    this.#id = start.id;
    this.#limit = start.limit;
    this.#indexes = indexes;
  }

  get #hasResult(): boolean {
    return this.#consumedCount < this.#completed.length;
  }

  /** Results that are recorded as completed come first, also after an error or a cancellation. */
  async #nextResult(): Promise<[index: number, result: Result] | undefined> {
    this.#isWaiting = true;
    this.#changes.notify();
    await this.#changes.until(() => this.#hasResult || this.#hasEnded);
    this.#isWaiting = false;
    if (!this.#hasResult) {
      if (this.#stop) throw this.run.dispatcher.rethrown(this.#stop.failure, this.#stop.recorded);
      return undefined;
    }

    // In a replay, the outcome can arrive while the item still waits for I/O.
    const position = this.#completed[this.#consumedCount++] as number;
    await this.#changes.until(() => this.#outcomes.has(position));
    const outcome = this.#outcomes.get(position) as PromiseSettledResult<Result>;
    this.#outcomes.delete(position);
    if (outcome.status === "rejected") throw outcome.reason; // its code has changed since then
    return [this.#indexes[position] as number, outcome.value];
  }

  // --- The coordinator ---------------------------------------------------------------------------

  async #coordinate(): Promise<void> {
    try {
      await this.#runItems();
    } catch (failure) {
      this.#stop = { failure };
    }
    for (const canceling of this.#open.values()) canceling.abort();
    this.#gate.remove();
    this.#hasEnded = true;
    this.#changes.notify();
  }

  /** Return when all items have completed, or the fan-out stops. */
  async #runItems(): Promise<void> {
    const hasUnstarted = () => this.#startedCount < this.#indexes.length;
    for (let number = 1; hasUnstarted() || this.#open.size; number++) {
      while (hasUnstarted() && this.#open.size < this.#limit) this.#startItem(this.#startedCount++);
      try {
        const name = this.plan.name + DONE;
        const key = String(number);
        const positions = await decide(this.run, name, () => this.#choose(), { key });
        if (!positions.length && (await this.#isConfirmed(null))) return;
        this.#onCompleted(positions);
      } catch (recorded) {
        if (!(recorded instanceof FanOutFailed)) throw recorded;
        this.run.dispatcher.stoppedFanOuts.add(this);
        if (!(await this.#isConfirmed(recorded.item))) {
          this.run.dispatcher.stoppedFanOuts.delete(this);
          continue;
        }
        const cause = this.#rejectionOf(recorded.item);
        this.#stop = cause && { failure: cause.reason, recorded };
        return;
      }
    }
  }

  /** Wait for the next decision: the completed positions, or none if the consumer has left. */
  async #choose(): Promise<number[]> {
    await this.#changes.until(() => this.#ended.size > 0 || this.#hasLeft);
    const failed = [...this.#ended].find((position) => this.#rejectionOf(position));
    if (failed === undefined && !this.#hasLeft) return [...this.#ended];

    // The results of running steps must precede the stop in the journal, or they would be lost.
    await this.#gate.close();
    if (this.#hasLeft) return [];
    throw new FanOutFailed(failed as number);
  }

  /**
   * Wait for the cause of a recorded stop: this item fails, or the consumer leaves (null).
   *
   * In a replay, the cause can stay away, because it was a passing error. That shows when the item
   * succeeds, or when the consumer needs a further result. The fan-out then continues.
   */
  async #isConfirmed(position: number | null): Promise<boolean> {
    const isSettled = () =>
      position === null ? this.#isWaiting && !this.#hasResult : this.#ended.has(position);
    await this.#changes.until(() => this.#hasLeft || isSettled());
    if (!this.#hasLeft && !this.#rejectionOf(position)) return false;
    await this.#gate.close();
    return true;
  }

  #onCompleted(positions: number[]): void {
    for (const position of positions) {
      this.#open.delete(position);
      this.#ended.delete(position);
      this.#completed.push(position);
    }
    this.#changes.notify();
  }

  // --- The items ---------------------------------------------------------------------------------

  #startItem(position: number): void {
    const item = this.plan.items[this.#indexes[position] as number] as Item;
    const canceling = new AbortController();
    const name = `${this.#id}.${position}`;
    const options = { name, signal: ownSignal(canceling.signal), gate: this.#gate };
    const onEnded = (outcome: PromiseSettledResult<Result>) => {
      this.#outcomes.set(position, outcome);
      if (this.#open.has(position)) this.#ended.add(position);
      this.#changes.notify();
    };
    this.#open.set(position, canceling);
    inScope(this.run, this.scope, options, (form) => this.plan.work(item, form)).then(
      (value) => onEnded({ status: "fulfilled", value }),
      (reason) => onEnded({ status: "rejected", reason }),
    );
  }

  #rejectionOf(position: number | null): PromiseRejectedResult | undefined {
    const outcome = position === null ? undefined : this.#outcomes.get(position);
    return outcome?.status === "rejected" ? outcome : undefined;
  }
}
