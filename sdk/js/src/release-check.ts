/**
 * Recognizes a broker that is too old for this client.
 *
 * Such a broker ignores fields that it does not know, such as `approvers` or a filter. A broker
 * that names its feature level in INFO is new enough. Release 0.11 names none, but rejects one
 * harmless request, the probe, as no earlier release does.
 * docs/design/clients.md#brokers-that-are-too-old has the rules.
 */

import { type Mq9Error, RequestError } from "./errors.js";
import { isNoResponders } from "./frames.js";
import type { Link } from "./link.js";
import { randomHex, replyFields } from "./wire.js";

const PROBE_SUBJECT = "$mq9.AI.TASK.FIND";
const PROBE_BODY = '{"answerable":true,"tags":["probe"],"limit":1}';

/**
 * Throws BROKER_TOO_OLD. If the broker does not show its release, it throws FORBIDDEN for a tenant
 * that the user may not use, and otherwise a plain error.
 */
export async function checkRelease(link: Link, inboxPrefix: string): Promise<void> {
  if (link.info.mq9_level !== undefined) return;
  const inbox = `${inboxPrefix}.${randomHex(11)}.probe`;
  const reply = await link.request(PROBE_SUBJECT, inbox, new TextEncoder().encode(PROBE_BODY));
  if (isNoResponders(reply)) return; // a NATS server without mq9: each command has its own error
  const refusal = refusalIn(reply.data);
  const knowsField = refusal?.text.includes("answerable");
  if (refusal?.code === "INVALID_REQUEST" && knowsField) return;
  // Each release answers all requests so.
  if (refusal?.code === "FORBIDDEN" && refusal.text.includes("may not use the tenant"))
    throw refusal;
  // With the field in its text, UNAVAILABLE says that another broker of the cluster is older.
  const isBusy = refusal?.code === "UNAVAILABLE" && !knowsField;
  if (isBusy || refusal?.retryAfterMs)
    throw new Error(`the release of the broker is unknown: ${refusal.text}`);
  throw new RequestError(
    "BROKER_TOO_OLD",
    `the broker at ${link.server.url}, or another one of its cluster, is older than release 0.11; upgrade the brokers first`,
  );
}

function refusalIn(data: Uint8Array): Mq9Error | undefined {
  try {
    replyFields(data);
    return undefined;
  } catch (failure) {
    return failure as Mq9Error;
  }
}
