/** Webhooks: the broker calls a URL when a mailbox has work. docs/reference/scheduling.md has the rules. No IO. */

import type { CallOptions } from "./retry.js";
import type { Fields } from "./wire.js";

const INSPECT = Symbol.for("nodejs.util.inspect.custom"); // what `console.log` shows

/** Why the broker calls a webhook. */
export type WebhookEvent = "mailbox.work_waiting" | "task.question_asked";

/** The options of `Client.webhookSet`. */
export interface WebhookOptions extends CallOptions {
  /** Without it, the mailbox keeps its secret, or gets a new one. */
  secret?: string;
  /** Only `mailbox.work_waiting` by default. */
  events?: readonly WebhookEvent[];
  /** Where people reach the console, for the link in `task.question_asked`. */
  consoleUrl?: string | URL;
}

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
  /** Present unless the webhook has only the default event. */
  events?: WebhookEvent[];
  consoleUrl?: string;
}

/** A webhook in a reply. `console.log` does not show its secret, because programs write records to their logs. */
export function webhookFrom(fields: Fields): Webhook {
  const { url, secret = "", calls = 0, failures = 0, last_ms: lastMs = 0, problem = "" } = fields;
  const chosen = fields.events && { events: fields.events, consoleUrl: fields.console_url ?? "" };
  const webhook = { url, secret, calls, failures, lastMs, problem, ...chosen };
  return Object.defineProperty(webhook, INSPECT, {
    value: () => ({ ...webhook, secret: "(hidden)" }),
  });
}
