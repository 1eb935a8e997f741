/**
 * Decides before each step whether a draining worker continues its task, or hands it over.
 *
 * A step that the end of the worker interrupts runs twice, so the task goes to a successor as soon
 * as there is one. Without a successor it would stay half done, so the worker continues while the
 * next step can be expected to end in time.
 */

import { Mq9Error } from "./errors.js";
import type { Run } from "./run.js";

const STEPS_MS = 30_000; // without a deadline: an endless loop must not keep the program alive
const OTHER_STEP_MS_MAX = 10_000; // so that a short last step still follows a long call of a model
const RESERVE_MS = 1000; // for storing the last step, and for the hand-over

/** Whether the task must leave its draining worker before this step begins. */
export async function mustHandOver(run: Run, stepName: string): Promise<boolean> {
  const { link, longestStep } = run;
  const limitMs = stepName === longestStep.name ? Number.POSITIVE_INFINITY : OTHER_STEP_MS_MAX;
  const neededMs = Math.min(longestStep.durationMs, limitMs) + RESERVE_MS;
  const lacksTime = () =>
    (link.client.drainEndMs ?? link.drainStartMs + STEPS_MS) - performance.now() < neededMs;
  return lacksTime() || (await run.waits.work(() => hasSuccessor(run))) || lacksTime();
}

/**
 * Whether another worker can continue the task. True also if the broker does not reply: a hand-over
 * repeats no step.
 */
async function hasSuccessor({ link }: Run): Promise<boolean> {
  try {
    return (await link.readQueue()).successor;
  } catch (failure) {
    if (!(failure instanceof Mq9Error)) throw failure;
    return true;
  }
}
