/** The functions of steps that run now. The broker learns of slow ones, and holds a clean-up back until they have returned. */

import { Event } from "./retry.js";
import type { TaskLink } from "./task-link.js";

const SLOW_MS = 1000;
const NAMES_MAX = 16;

interface Try {
  /** The name of the step, as the broker gets it. A nested step has none. */
  name?: string;
  stopping: AbortController;
}

export class Tries {
  readonly #running = new Set<Try>();
  readonly #isIdle = new Event();
  #isReporting = false;
  #isHolding = false;

  /** `inOrder` sends a request after the rows so far. */
  constructor(
    private readonly link: TaskLink,
    private readonly inOrder: (request: () => Promise<void>) => Promise<void>,
  ) {
    this.#isIdle.set();
  }

  async run(entry: Try, work: () => unknown): Promise<unknown> {
    const timer = entry.name ? setTimeout(() => this.#report(), SLOW_MS) : undefined;
    this.#running.add(entry);
    this.#isIdle.clear();
    try {
      return await work();
    } finally {
      clearTimeout(timer);
      this.#running.delete(entry);
      if (!this.#running.size) this.#isIdle.set();
    }
  }

  /** Tell the steps that nobody needs their results. */
  abort(reason: () => Error): void {
    for (const { stopping } of this.#running) stopping.abort(reason());
  }

  /** Wait until no try runs, including functions that ignore their signal. */
  waitIdle(timeoutMs: number): Promise<void> {
    return this.#isIdle.wait(timeoutMs);
  }

  /** The task has ended under this worker. Without a reply, the clean-up begins after a lease. */
  async holdCleanup(): Promise<void> {
    if (this.#isHolding) return;
    this.#isHolding = true;
    const { client, name, lastLease: lease } = this.link;
    for (let stopping = true; lease && stopping && !client.isClosing;) {
      await this.#isIdle.wait(lease.lengthMs / 3, { keepsAlive: false });
      stopping = this.#running.size > 0;
      await client
        .command("TASK.UPDATE", [lease.mailAddress, name], { fence: lease.fence, stopping })
        .catch(() => {});
    }
  }

  #report(): void {
    if (this.#isReporting) return;
    this.#isReporting = true;
    const send = async () => {
      this.#isReporting = false;
      const running = [...this.#running].flatMap(({ name, stopping }) =>
        name && !stopping.signal.aborted ? name : [],
      );
      if (running.length)
        await this.link.command("TASK.UPDATE", { running: running.slice(0, NAMES_MAX) });
    };
    this.inOrder(send).catch(() => {}); // the names are only for people
  }
}
