/** What the error of a provider says about another attempt. No IO. */

import type { Fields } from "../wire.js";

/** Of HTTP: the request is too long or not valid, or the model does not exist. @internal */
export const REFUSED_STATUSES = [400, 404, 413, 422];
const RETRY_AFTER_MS_MAX = 86_400_000; // daily quotas are the longest usual ones

/** Whether the provider would refuse the same request again. @internal */
export function isRefusal(failure: unknown): boolean {
  return withCauses(failure).some((each) => REFUSED_STATUSES.includes(each.statusCode));
}

/** Whether the provider has accepted the request, although its response is unusable. @internal */
export function isBilled(failure: unknown): boolean {
  return withCauses(failure).some((each) => each.statusCode === 200);
}

/** Whether this error is `cause`, or names it or its HTTP status at any depth. @internal */
export function reports(failure: unknown, cause: unknown, status?: number): boolean {
  return withCauses(failure).some(
    (each) => each === cause || (status && (each.status ?? each.statusCode) === status),
  );
}

/** How long the provider wants to be left alone; 0 if it has not said so. @internal */
export function retryAfterMs(failure: unknown): number {
  const headers = new Headers(
    withCauses(failure).find((each) => each.responseHeaders)?.responseHeaders,
  );
  const text = headers.get("retry-after") ?? "";
  const ofStandard = Number.isNaN(Number(text))
    ? Date.parse(text) - Date.now()
    : Number(text) * 1000;
  const delayMs = Number(headers.get("retry-after-ms")) || ofStandard;
  return delayMs > 0 ? Math.min(Math.ceil(delayMs), RETRY_AFTER_MS_MAX) : 0;
}

function withCauses(failure: unknown): Fields[] {
  const chain: Fields[] = [];
  for (
    let each = failure as Fields;
    each && !chain.includes(each);
    each = each.lastError ?? each.cause
  )
    chain.push(each);
  return chain;
}
