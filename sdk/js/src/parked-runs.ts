/** The suspended runs that a worker keeps in memory, so that their tasks continue without a replay. */

import type { RunningTask } from "./running-task.js";

const RUNS_MAX = 100;
const PARKED_MS_MAX = 600_000; // beside a longer wait, a replay costs little

/** A parked run has no request and no timer, so it ends when nothing refers to it. @internal */
export class ParkedRuns {
  readonly #byId = new Map<string, { task: RunningTask; timer: ReturnType<typeof setTimeout> }>(); // the oldest first

  add(task: RunningTask): void {
    const timer = setTimeout(() => this.take(task.id), PARKED_MS_MAX);
    (timer as { unref?(): void }).unref?.();
    this.take(task.id);
    this.#byId.set(task.id, { task, timer });
    const [oldest = ""] = this.#byId.keys();
    if (this.#byId.size > RUNS_MAX) this.take(oldest);
  }

  take(id: string): RunningTask | undefined {
    const parked = this.#byId.get(id);
    this.#byId.delete(id);
    clearTimeout(parked?.timer);
    return parked?.task;
  }

  clear(): void {
    for (const id of this.#byId.keys()) this.take(id);
  }
}
