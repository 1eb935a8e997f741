/**
 * Decides whether a tool that runs again gets the stored results of the calls inside it.
 *
 * A tool that throws RetryLater may have failed after a payment, or may be polling. So its first
 * retry gets the stored results, and each further one makes new calls. A crash, a question or a
 * failed inner call does not count. Other errors end a tool, because the model gets them as text.
 *
 * Each such try stores a step. Their number is part of the key from which the inner keys derive.
 */

import { runFunction, scopeOf } from "../context.js";
import { hasCode } from "../failures.js";
import { KeyedSteps } from "../keyed-steps.js";
import type { ToolScope } from "../run.js";
import type { RunningTask } from "../running-task.js";

const DEFERRED = "tool deferred";
const RENEWED =
  "a tool has thrown RetryLater twice, so the calls inside it run again, as a poll must. If one must act only once, pass `task.stepKey` as its idempotency key";

/** By running try: whether all calls inside it have succeeded. Absent until one has ended. */
const haveSucceeded = new WeakMap<ToolScope, boolean>();

/** A call has ended inside this tool. @internal */
export function onInnerCall(tool: ToolScope | undefined, hasSucceeded: boolean): void {
  if (tool) haveSucceeded.set(tool, hasSucceeded && haveSucceeded.get(tool) !== false);
}

/** Run the function of a tool, inside its `ToolScope`. @internal */
export async function tryTool<T>(task: RunningTask, work: () => Promise<T>): Promise<T> {
  const scope = scopeOf(task.run.link);
  if (!scope?.tool) return work();
  const steps = new KeyedSteps(task);
  const { key } = scope.tool;
  let deferrals = 0;
  while (steps.hasStep(DEFERRED, `${key} ${deferrals}`)) deferrals++;
  const tool = { ...scope.tool, key: deferrals > 1 ? `${key}/${deferrals}` : key };
  if (deferrals > 1) steps.notify("tool", "renewed", RENEWED);
  try {
    return await runFunction({ ...scope, tool }, work);
  } catch (failure) {
    if (hasCode(failure, "RETRY_LATER") && haveSucceeded.get(tool) && steps.tool)
      await steps.step(DEFERRED, `${key} ${deferrals}`, () => true);
    throw failure;
  }
}
