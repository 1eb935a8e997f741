/** Lets the parts of a form wait for each other. */

import { untraced } from "../inspection/branches.js";

/** Such a wait is neither work nor I/O: the run can suspend during it, and keeps its lockstep. */
export class Changes {
  #waiting: (() => void)[] = [];

  /** The state of the form has changed. */
  notify(): void {
    for (const wake of this.#waiting.splice(0)) wake();
  }

  async until(condition: () => boolean): Promise<void> {
    while (!condition())
      await untraced(() => new Promise<void>((wake) => this.#waiting.push(wake)));
  }
}
