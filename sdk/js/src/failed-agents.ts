/**
 * Decides which failed agents of a framework the next attempt continues. No IO.
 *
 * The error of an agent is the error of a step, and so is final once a later call has succeeded.
 * That rule has two exceptions, because an agent has no `attempts`, and its first step does no work:
 *
 * - The function has thrown the error again, or one that quotes it, without starting another agent.
 * - The function has started other agents, but nothing has succeeded except their first steps.
 */

import { type Call, recordOf } from "./replay/calls.js";
import type { Row } from "./replay/journal.js";
import { lastRowOf } from "./replay/machine.js";

const WITHOUT_SUCCESS = ["failure", "warning", "calls"]; // kinds of rows

/** The calls that have thrown the errors of agents in one run. */
export class FailedAgents {
  /** Each call, with the stored names of the first steps of the agents that began after it. */
  readonly #backups = new Map<Call, Set<string>>();

  onFailed(call: Call): void {
    this.#backups.set(call, new Set());
  }

  onBegun(firstStep: string): void {
    for (const names of this.#backups.values()) names.add(firstStep);
  }

  has(call: Call): boolean {
    return this.#backups.has(call);
  }

  last(): Call | undefined {
    return [...this.#backups.keys()].at(-1);
  }

  /** The calls whose messages are a part of this error's. An equal one can be another outage. */
  quotedBy(failure: unknown, errorOf: (id: number) => unknown): Call[] {
    const own = messageOf(failure);
    return [...this.#backups.keys()].filter((call) => {
      const quote = messageOf(errorOf(recordOf(call).began.id));
      return quote !== "" && quote !== own && own.includes(quote);
    });
  }

  /** The calls to void. The errors of the `uncaught` ones have ended the attempt. */
  toRepeat(uncaught: Call[], rows: Row[]): Call[] {
    const isRepeated = ([call, backups]: [Call, Set<string>]) => {
      if (!backups.size) return uncaught.includes(call);
      const later = rows.filter((row) => row.number > lastRowOf(call).number);
      return later.every((row) => backups.has(row.name) || WITHOUT_SUCCESS.includes(row.kind));
    };
    return [...this.#backups].filter(isRepeated).map(([call]) => call);
  }
}

function messageOf(error: unknown): string {
  return error instanceof Error ? error.message : "";
}
