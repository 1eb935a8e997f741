/** Finds the task of a call. A framework can lose the asynchronous context, for example in a queue. */

import { currentTask, isWorkerProcess, presentContexts } from "../context.js";
import type { RunningTask } from "../running-task.js";

/** The calls of one `fetch` or tool. @internal */
export class Callers {
  readonly #maker = currentTask();
  readonly #asMaker = presentContexts();
  #hasWarned = false;

  /** `what` names the call for people. */
  constructor(private readonly what: string) {}

  /** Make a call for the task of the caller, or else for the running one that has made this object. */
  route<T>(inTask: (task: RunningTask) => T, outside: (mayBeLost: boolean) => T): T {
    const task = currentTask();
    if (task && !task.hasEnded) return inTask(task);
    const maker = this.#maker;
    if (maker && !maker.hasEnded) return this.#asMaker(() => inTask(maker));
    const mayBeLost = isWorkerProcess();
    if (mayBeLost && !this.#hasWarned) {
      this.#hasWarned = true;
      console.warn(
        `mq9: ${this.what} is not recorded, because its caller has no task. If it belongs to one, ` +
          "create it inside the function of the worker, and let that function wait for it",
      );
    }
    return outside(mayBeLost);
  }
}
