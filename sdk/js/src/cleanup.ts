/**
 * The clean-up of a task that was canceled or has failed. The broker opens another task for it, with the same input.
 *
 * Its worker first runs the function with the rows of the first task, and lets it do nothing new. So it learns what the function
 * has passed to `onAbort`. Then it runs these functions as steps of the second task, the last one first.
 */

import type { TaskFailed } from "./errors.js";
import { hasCode, taskFailure } from "./failures.js";
import { recordOf } from "./replay/calls.js";
import { newRow } from "./replay/journal.js";
import type { Run } from "./run.js";
import { type StepPlan, stepFields } from "./steps.js";

export const CLEANUP_OF = "mq9-cleanup"; // the header that names the first task

/** See `RunningTask.onAbort`. The row tells the broker that the task needs a clean-up. */
export async function addCleanup(run: Run, plan: StepPlan, plans: StepPlan[]): Promise<void> {
  run.beginWait("onAbort");
  run.becomeDurable();
  const cleanup: StepPlan = { ...plan, role: "cleanup" };
  run.link.needsRecipients = true;
  plans.push(cleanup);
  return run.perform(
    { ...stepFields(run, "cleanup", plan), placed: true },
    {
      execute: (call) => run.end(call, newRow("cleanup", recordOf(call).began)),
      // Unlike the order of calls, that of outcomes is the same in each run.
      outcome: async () => void plans.push(...plans.splice(plans.lastIndexOf(cleanup), 1)),
    },
  );
}

/** The names of the recorded clean-ups that the function has not reached. */
export function missingCleanups({ replay }: Run): string[] {
  return replay.journal.records
    .filter(({ began, isClaimed }) => began.kind === "cleanup" && !isClaimed)
    .map(({ began }) => began.name);
}

/** Run the steps. One that has failed for good does not stop the others. Throws TaskFailed unless all have ended well. */
export async function cleanUp(
  collected: Run,
  plans: StepPlan[],
  step: (plan: StepPlan) => Promise<unknown>,
): Promise<void> {
  const problems: string[] = [];
  let isDeliberate = true;
  for (const plan of plans.toReversed()) {
    try {
      await step(plan);
    } catch (failure) {
      if (!hasCode<TaskFailed>(failure, "TASK_FAILED")) throw failure;
      problems.push(`${plan.name}: ${failure.reason}`);
      if (!failure.isDeliberate) isDeliberate = false;
    }
  }
  const missing = missingCleanups(collected);
  if (missing.length)
    problems.push(
      `the function has not reached \`onAbort\` for ${missing.join(", ")}: its code has changed`,
    );
  if (problems.length)
    throw taskFailure(`the clean-up is not complete: ${problems.join("; ")}`, { isDeliberate });
}
