/**
 * The clean-up of a task that was canceled or has failed. The broker opens another task for it, with the same input.
 *
 * Its worker first runs the function with the rows of the first task, and lets it do nothing new. So it learns what the function
 * has passed to `onAbort`. Then it runs these functions as steps of the second task, the last one first.
 */

import { TaskFailed } from "./errors.js";
import { hasCode } from "./failures.js";
import { newRow } from "./history.js";
import type { Run } from "./run.js";
import type { StepPlan } from "./steps.js";
import { Suspended } from "./waits.js";

export const CLEANUP_OF = "mq9-cleanup"; // the header that names the first task

/** See `RunningTask.onAbort`. The row tells the broker that the task needs a clean-up. */
export async function addCleanup(run: Run, plan: StepPlan, plans: StepPlan[]): Promise<void> {
  run.beginWait("onAbort");
  run.becomeDurable();
  const call = run.history.callWithPlace("cleanup", plan.name, plan.input);
  plans.push(plan);
  if ((await run.find("cleanup", call)) || run.isCollecting) return;
  await run.beginNewWork();
  await run.record(newRow("cleanup", call));
}

/** Wait until the function ends, or needs something that its task has not stored. */
export async function collect(run: Run, running: Promise<unknown>): Promise<void> {
  try {
    await running;
  } catch (failure) {
    const mayGetFurther = run.history.unused("cleanup").length && !hasCode(failure, "TASK_FAILED"); // in the next attempt
    if (mayGetFurther || run.link.stoppedBy) throw failure;
  } finally {
    await run.waits.finish(0);
    run.waits.isSuspended = true;
    run.link.abort(new Suspended());
    run.link.renewSignal();
  }
}

/** Run the steps. One that has failed for good does not stop the others. Throws TaskFailed unless all have ended well. */
export async function cleanUp(collected: Run, plans: StepPlan[], step: (plan: StepPlan) => Promise<unknown>): Promise<void> {
  const problems: string[] = [];
  for (const plan of plans.toReversed()) {
    try {
      await step(plan);
    } catch (failure) {
      if (!hasCode<TaskFailed>(failure, "TASK_FAILED")) throw failure;
      problems.push(`${plan.name}: ${failure.reason}`);
    }
  }
  const missing = collected.history.unused("cleanup").map((row) => row.name);
  if (missing.length) problems.push(`the function has not reached \`onAbort\` for ${missing.join(", ")}: its code has changed`);
  if (problems.length) throw new TaskFailed(`the clean-up is not complete: ${problems.join("; ")}`);
}
