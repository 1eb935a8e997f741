/** What the end of a function means for its journal: whether the task pauses, and which failed calls run again. */

import { errorChain, hasCode, isProgrammingError, taskFailure } from "./failures.js";
import { className, describe } from "./reason.js";
import { Mismatch } from "./replay/calls.js";
import { droppedCallNotice } from "./replay/notices.js";
import type { Run } from "./run.js";

/** Can set `run.mismatch`. */
export function onReturned(run: Run): void {
  if (run.waits.isOver || run.mismatch) return;
  if (run.branches.unawaited.size && !run.isReadOnly && !run.waits.isSuspended) {
    run.becomeDurable();
    run.notify(droppedCallNotice([...run.replay.open]));
  }
  try {
    run.replay.complete();
    for (const warning of run.replay.warnings.splice(0)) run.warn(warning);
  } catch (failure) {
    if (!(failure instanceof Mismatch)) throw failure;
    run.mismatch = failure;
  }
}

/** Undefined unless an earlier run has come further than this error. */
export function earlyFailure({ replay, link }: Run, failure: unknown): Mismatch | undefined {
  const missing = replay.missing();
  return (
    missing &&
    new Mismatch("raised", missing, undefined, link.seal ? className(failure) : describe(failure))
  );
}

/** Throws the error for the worker, or sets `run.mismatch`. `reported`: see `Supervisor.onThrown`. */
export async function onThrown(
  run: Run,
  failure: unknown,
  { isFinal, reported }: { isFinal: boolean; reported: unknown[] },
): Promise<void> {
  const { replay, link } = run;
  if (run.waits.isSuspended || link.stoppedBy) throw failure;
  const causes = run.dispatcher.causesOf(failure);
  const isOtherVersion = replay.version !== replay.journal.version;
  // With `causes`, an earlier run has handled the same error.
  if (isProgrammingError(failure) || causes.length || (isFinal && isOtherVersion))
    run.mismatch ??= earlyFailure(run, failure);
  if (run.mismatch) return;
  // If a step has thrown RetryLater, that step is the reason, and no earlier error.
  const defers = [...errorChain(failure)].some(
    (each) => hasCode(each, "RETRY_LATER") && !run.deferralsOfSteps.has(each),
  );
  const isOwnError = !causes.length && !hasCode(failure, "RETRY_LATER");
  const errorOf = (id: number) => run.dispatcher.errorOf(id);
  const uncaught = isOwnError ? run.failedAgents.quotedBy(failure, errorOf) : causes;
  const agents = run.failedAgents.toRepeat(uncaught, run.store.rows);
  agents.push(...reported.flatMap((each) => run.dispatcher.causesOf(each)));
  const again = replay.fail(causes, { defers, agents });
  const { attempt } = run.link.current;
  run.notify(replay.retryNotice(again, { defers, attempt, agent: run.failedAgents.last() }));
  await run.flush().catch(() => {}); // then the next run replays the error, and gets here again
  const ownCauses = causes.filter((call) => !call.isDecision);
  const handled = ownCauses.find(
    (call) => (call.kind === "step" && !call.optional) || run.failedAgents.has(call),
  );
  const mayDiffer = ownCauses.some((call) => again.includes(call));
  if (!handled || mayDiffer || isFinal || hasCode(failure, "RETRY_LATER")) throw failure;
  const hint = `the function has reacted to this error with further calls, so the step ${handled.name} does not run again`;
  // The hint must fit into a reason.
  const text = describe(failure).slice(0, 200);
  const final = taskFailure(`${text}; ${hint}: give it \`attempts\``, { isDeliberate: false });
  final.cause = failure;
  throw final;
}
