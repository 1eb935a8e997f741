/** Who has answered a question, as the broker has recorded it. docs/design/approvals.md has the reasons. No IO. */

import { type Fields, header } from "./wire.js";

/** The header in which an answer has its record. @internal */
export const ANSWERED = "mq9-answered";
/**
 * The key of the record in the value of an answer's row. Callers of release 0.10 show the whole
 * value if it has an unknown key. They know this one, and ignore it for answers. @internal
 */
export const RECORD_KEY = "types";
/** The header with the claim of a backend. @internal */
export const ON_BEHALF_OF = "mq9-on-behalf-of";
/** The header of an answer whose question the program has not read. */
export const UNSEEN = "mq9-unseen";
/** The fields of a TASK.GET whose reply has `answers` only if all brokers keep such records. @internal */
export const ANSWERS_PROBE = { limit: 0, answers: true };

/** The record of one answer. */
export interface Answered {
  /** The authenticated user; empty for an anonymous client and for a default. */
  user: string;
  /** The time of the broker; 0 for an answer that was stored without a record. */
  timeMs: number;
  /** The person for whom that user says it has answered. Nobody has checked this claim. */
  onBehalfOf: string;
  /** Whether the deadline of the question has given the answer. */
  isDefault: boolean;
}

/** A record in a reply or in a row. @internal */
export function answeredFrom(fields: Fields = {}): Answered {
  return {
    user: fields.user ?? "",
    timeMs: fields.time_ms ?? 0,
    onBehalfOf: fields.on_behalf_of ?? "",
    isDefault: Boolean(fields.default),
  };
}

/** The record in the headers of an answer. An answer that an earlier release has stored can have any text there. @internal */
export function recordIn(headers: Record<string, string>): Fields | undefined {
  try {
    const record = JSON.parse(header(headers, ANSWERED) ?? "");
    return typeof record.time_ms === "number" ? record : undefined;
  } catch {
    return undefined;
  }
}

/** The records of the answers that the function has received in one run. */
export class ReceivedAnswers {
  #latest?: Answered;
  readonly #byName = new Map<string, Answered>();

  add(name: string | undefined, record: Answered): void {
    this.#latest = record;
    if (name !== undefined) this.#byName.set(name, record);
  }

  latest(name?: string): Answered | undefined {
    return name === undefined ? this.#latest : this.#byName.get(name);
  }

  clear(): void {
    this.#latest = undefined;
    this.#byName.clear();
  }
}
