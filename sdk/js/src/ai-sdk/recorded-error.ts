/**
 * Records the error with which a run of an agent ends, and throws it again in a replay.
 *
 * A replay repeats a failed call of a model, because the SDK may have retried it. But once the
 * error leaves the run, the task's function can react to it, for example with a backup agent. So
 * the error becomes the outcome of one more step. docs/design/frameworks.md#errors has the reasons.
 */

import type { KeyedSteps } from "../keyed-steps.js";
import type { Fields } from "../wire.js";

const STEP = "agent error";

/** @internal */
export class RecordedError {
  /** An earlier run has stored an error, and no retry has taken it back. */
  exists = false;
  #scope = "";

  constructor(private readonly steps: KeyedSteps) {}

  /** Look for the error of the run with this scope. */
  open(scope: string): void {
    this.#scope = scope;
    this.exists = this.steps.hasError(STEP, scope);
  }

  /** Stop the SDK if the step would do new work for a run that has failed. */
  beforeStep(name: string, key: string): void {
    // The provider's own error would make the SDK wait and retry.
    if (this.exists && !this.steps.hasStep(name, key))
      throw new Error("this call has failed in an earlier run");
  }

  /** Throw the recorded error. If there is none, record `failure` first. */
  async throwFromStep(failure: unknown): Promise<void> {
    // The body of each failed request repeats the whole conversation, so it is not stored.
    const bodies = failedRequests(failure).map((error) => [error, error.requestBodyValues]);
    for (const [error] of bodies) Reflect.set(error, "requestBodyValues", undefined);
    try {
      await this.steps.throwFromStep(STEP, this.#scope, failure);
    } finally {
      for (const [error, body] of bodies) Reflect.set(error, "requestBodyValues", body);
    }
  }
}

/** The errors with a request among the causes and the retries of this one. */
function failedRequests(failure: unknown): Fields[] {
  const chain = new Set<Fields>([Object(failure)]);
  for (const { cause, errors } of chain)
    for (const linked of [cause, errors].flat()) if (linked instanceof Error) chain.add(linked);
  return [...chain].filter((each) => each.requestBodyValues);
}
