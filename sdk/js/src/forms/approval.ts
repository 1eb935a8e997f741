/** An approval: a question whose result is true only after a clear yes. */

import { answeredFrom } from "../answer-records.js";
import type { Scope } from "../context.js";
import { TimeoutExpired } from "../errors.js";
import type { AskOptions } from "../questions.js";
import type { Run } from "../run.js";
import { Timeout } from "./timeout.js";

/** The options of `RunningTask.approve`. */
export interface ApproveOptions {
  /** The name in the journal. Also with a name, an answer counts only for the same words. */
  name?: string;
  /** Without an answer in this time, the result is false. */
  timeoutMs?: number;
  /** Only these users, and members of groups such as `group:finance`, may answer. The broker enforces it. */
  approvers?: readonly string[];
}

/** See `RunningTask.approve`. `ask` has its question, and takes the options. */
export async function approve(
  run: Run,
  scope: Scope,
  ask: (options: AskOptions) => Promise<unknown>,
  { name, timeoutMs, approvers }: ApproveOptions,
): Promise<boolean> {
  const isApproved = async (options?: AskOptions) =>
    (await ask({ name, approvers, type: "boolean", ...options })) === true;
  if (timeoutMs === undefined) return isApproved();
  if (!run.link.seal) return isApproved({ timeoutMs, default: false });

  // A broker cannot sign the default answer of a sealed task, so the worker keeps the deadline.
  try {
    return await new Timeout(run, scope, "mq9:approval", timeoutMs, () => isApproved()).result();
  } catch (failure) {
    const isOwnExpiry = failure instanceof TimeoutExpired && !scope.form?.signal?.aborted;
    if (!isOwnExpiry) throw failure;
    run.answers.add(name, answeredFrom({ default: true }));
    return false;
  }
}
