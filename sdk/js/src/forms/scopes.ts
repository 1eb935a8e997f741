/**
 * A *scope* tells the calls of some code from all others: those of one item of a fan-out, of the
 * block of a timeout, or of `task.branch`. The asynchronous context carries it.
 */

import { runFunction, type Scope } from "../context.js";
import { Activity } from "../inspection/branches.js";
import type { Run } from "../run.js";
import type { Gate } from "./gates.js";
import { anySignal } from "./signals.js";

/** The scope around some code, with what it has from all forms around it. */
export interface FormScope {
  path: string;
  /** The paths around it, from the inside. A name can contain "/", so `path` hides them. */
  outerPaths: string[];
  /** Cancels the open calls of the code, and refuses its later ones. */
  signal?: AbortSignal;
  gates: Gate[];
}

/** What the function of a fan-out or a timeout gets. */
export interface RunningForm {
  /** Aborted when the form cancels the function, and with `task.signal`. Pass it to I/O. */
  readonly signal: AbortSignal;
}

interface ScopeOptions {
  name: string;
  signal?: AbortSignal;
  gate?: Gate;
  activity?: Activity;
}

/** Call a function in a new scope below that of `outer`. It cannot throw synchronously. */
export function inScope<T>(
  run: Run,
  outer: Scope,
  { name, signal, gate, activity }: ScopeOptions,
  work: (form: RunningForm) => T | PromiseLike<T>,
): Promise<T> {
  const around = outer.form;
  const form: FormScope = {
    path: around ? `${around.path}/${name}` : name,
    outerPaths: around ? [around.path, ...around.outerPaths] : [],
    signal: signal ? anySignal(signal, around?.signal) : around?.signal,
    gates: [...(around?.gates ?? []), ...(gate ? [gate] : [])],
  };
  const running: RunningForm = {
    get signal() {
      return anySignal(form.signal, outer.task.signal);
    },
  };
  return runFunction({ ...outer, form }, () =>
    run.branches.fork(async () => work(running), activity),
  );
}

/** See `RunningTask.branch`. */
export async function branch<T>(
  run: Run,
  outer: Scope,
  name: string,
  work: () => T | PromiseLike<T>,
): Promise<T> {
  const parent = run.branches.origin.activity;
  const activity = new Activity();
  activity.parent = parent;
  parent.hasTimedBranch &&= parent.branchCount > 0; // the previous race is over
  parent.branchCount++;
  try {
    return await inScope(run, outer, { name, activity }, () => work());
  } catch (failure) {
    throw run.dispatcher.rethrown(failure);
  } finally {
    parent.branchCount--;
    parent.winnerId = activity.latestId;
    parent.latestId = activity.latestId || parent.latestId;
  }
}
