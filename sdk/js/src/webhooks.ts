/** Webhooks: the broker calls a URL when a mailbox has work. docs/reference/scheduling.md has the rules. No IO. */

import type { Fields } from "./wire.js";

const INSPECT = Symbol.for("nodejs.util.inspect.custom"); // what `console.log` shows

/** The webhook of a mailbox. */
export interface Webhook {
  url: string;
  /** The broker signs its calls with it. */
  secret: string;
  calls: number;
  failures: number;
  /** The time of the last call. 0: none. */
  lastMs: number;
  /** Why the last call has failed. */
  problem: string;
}

/** A webhook in a reply. `console.log` does not show its secret, because programs write records to their logs. */
export function webhookFrom(fields: Fields): Webhook {
  const { url, secret = "", calls = 0, failures = 0, last_ms: lastMs = 0, problem = "" } = fields;
  const webhook = { url, secret, calls, failures, lastMs, problem };
  return Object.defineProperty(webhook, INSPECT, {
    value: () => ({ ...webhook, secret: "(hidden)" }),
  });
}
