/**
 * Finds the outcomes that are older than the successful retry of an earlier call. No IO.
 *
 * Such an outcome can belong to a fallback that no run enters again. A newer one cannot, even if
 * its call has taken the record of a fallback that had failed.
 */

import type { Journal, Recorded } from "./journal.js";

/** The calls that have succeeded after a void error. Each counts in its scope, and in scope 0. */
export class SuccessfulRetries {
  readonly #lastRecorded: number;
  readonly #outdated = new Set<Recorded>(); // by the retries of earlier runs
  readonly #firstIds = new Map<number, number>(); // for each scope, among the retries of this run

  constructor(journal: Journal) {
    this.#lastRecorded = journal.last;
    const latestEnds = new Map<number, number>();
    for (const record of journal.records) {
      if (!record.ended) continue;
      if (record.ended.at < (latestEnds.get(record.scope) ?? 0)) this.#outdated.add(record);
      if (!(record.wasVoided && record.hasSucceeded)) continue;
      // A canceled call can have an outcome from before its void.
      const end = Math.max(record.ended.at, record.voidedAt);
      for (const scope of [record.scope, 0])
        latestEnds.set(scope, Math.max(latestEnds.get(scope) ?? 0, end));
    }
  }

  /** Note a success of this run. One of an earlier run changes nothing. */
  onSucceeded(record: Recorded): void {
    if (!record.wasVoided || !record.ended || record.ended.at <= this.#lastRecorded) return;
    const { id } = record.began;
    for (const scope of [record.scope, 0])
      this.#firstIds.set(scope, Math.min(this.#firstIds.get(scope) ?? id, id));
  }

  /** Whether a retry of an earlier call has succeeded after this unclaimed record's outcome. */
  hasEndedBeforeRetry(record: Recorded): boolean {
    const { began, ended, scope } = record;
    const firstId = this.#firstIds.get(scope) ?? began.id;
    return this.#outdated.has(record) || (Boolean(ended) && firstId < began.id);
  }
}
