/**
 * Keeps steps from starting in a fan-out that stops, or after the deadline of a timeout.
 *
 * A step that is canceled halfway has no stored result, so it may run again. The forms therefore
 * hold back the steps that they are about to cancel. A gate only delays new work, and never a
 * recorded outcome. So it cannot change the path of a replay, whenever it closes.
 */

import { untraced } from "../inspection/branches.js";
import { Event } from "../retry.js";
import type { Run } from "../run.js";
import { clockMs } from "./decisions.js";

const STOP_MS_MAX = 60_000; // a fan-out waits so long for running steps, as a failed function does

/** The gate of one fan-out or timeout. It closes at `deadlineMs`, or with `close`. */
export class Gate {
  #isClosed = false;
  #runningSteps = 0;
  readonly #isIdle = new Event();
  readonly #isRemoved = new Event();

  constructor(
    private readonly run: Run,
    private readonly deadlineMs = Number.POSITIVE_INFINITY,
  ) {}

  /** Let no further step start, and wait for the running ones. */
  async close(): Promise<void> {
    this.#isClosed = true;
    if (this.#runningSteps) await untraced(() => this.#isIdle.wait(STOP_MS_MAX));
  }

  /** The form has ended. */
  remove(): void {
    this.#isRemoved.set();
  }

  /** Return when a step may start. Throws if `signal` cancels the step. */
  async admit(stepName: string, signal?: AbortSignal): Promise<void> {
    const { run } = this;
    const isClosed = this.#isClosed || clockMs(run) >= this.deadlineMs;
    if (!isClosed || this.#isRemoved.isSet) return;
    // If the task is suspended meanwhile, it must continue at once.
    const wait = { untilMs: run.store.nowMs(), name: stepName };
    await run.waits.wait(wait, () => this.#isRemoved.wait(), signal);
  }

  /** A try of a step begins (1) or ends (-1). */
  countSteps(change: number): void {
    this.#runningSteps += change;
    if (this.#runningSteps) this.#isIdle.clear();
    else this.#isIdle.set();
  }
}
