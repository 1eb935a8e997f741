// Single sign-on. The person logs in at the provider, and the broker exchanges the tokens: see console_login.py.
import { consoleUrl, currentVisit, isProviderLoginDue } from "./stored.js";

const STARTED = "mq9.login"; // in the storage of this tab, while the person is at the provider
const TIMEOUT_MS = 30_000;
const RENEWAL_SHARE = 0.75; // of the lifetime of a token
const RETRY_MS = 5000; // after a renewal that has not reached the provider

/** An error has `isFinal` if a repetition would fail too. */
async function post(step, fields) {
  const response = await fetch(`sso/${step}`, {
    method: "POST",
    headers: { "Content-Type": "application/json" },
    body: JSON.stringify({ ...fields, redirect_uri: consoleUrl.href }),
    signal: AbortSignal.timeout(TIMEOUT_MS),
  }).catch(() => null);
  const reply = await response?.json().catch(() => null);
  if (reply && !reply.error) return reply;
  const failure = new Error(reply?.error ?? "the broker is not responding");
  throw Object.assign(failure, { isFinal: response?.status === 400 });
}

/** Leave for the provider. The person comes back to the present page. */
export async function startLogin() {
  const visit = currentVisit();
  const { url, ...secrets } = await post("start", { is_after_logout: isProviderLoginDue() });
  sessionStorage.setItem(STARTED, JSON.stringify({ ...secrets, visit, hash: location.hash }));
  location.assign(url);
}

/** The new `session` and the `visit` of its start, if the provider has just sent the person here. */
export async function finishLogin() {
  const reply = new URLSearchParams(location.search);
  if (!reply.has("state") || !(reply.has("code") || reply.has("error"))) return null;
  const started = JSON.parse(sessionStorage.getItem(STARTED) ?? "{}");
  const { state, visit, hash = "", ...secrets } = started;
  sessionStorage.removeItem(STARTED);
  history.replaceState(null, "", consoleUrl.href + hash); // the history must not keep the code
  // Otherwise a link could log a person in as somebody else.
  if (reply.get("state") !== state) throw new Error("this tab has not started it");
  if (reply.has("error"))
    throw new Error(`the provider says “${reply.get("error_description") ?? reply.get("error")}”`);
  const tokens = await post("finish", { ...secrets, code: reply.get("code") });
  return { session: withTokens({}, tokens), visit };
}

/** A provider need not repeat the tokens that stay valid. */
const withTokens = (session, reply) => ({
  name: reply.name ?? session.name,
  token: reply.token,
  idToken: reply.id_token ?? session.idToken,
  refreshToken: reply.refresh_token ?? session.refreshToken,
  renewalMs: Date.now() + Math.max(RENEWAL_SHARE * reply.valid_ms, 1000),
  expiresMs: Date.now() + reply.valid_ms,
});

export const isRenewalDue = (session) =>
  Boolean(session?.refreshToken) && Date.now() >= session.renewalMs;

/** The next session, or null if the provider has ended it. During an outage, a token serves until it expires. */
export async function renewed(session) {
  try {
    const reply = await post("renew", {
      refresh_token: session.refreshToken,
      uses_id_token: session.token === session.idToken,
    });
    if (reply.token) return withTokens(session, reply);
    // The provider has sent no new ID token. The present one serves until it expires.
    const refreshToken = reply.refresh_token ?? session.refreshToken;
    if (Date.now() >= session.expiresMs) return null;
    return { ...session, refreshToken, renewalMs: session.expiresMs };
  } catch (failure) {
    if (failure.isFinal) return null;
    if (Date.now() < session.expiresMs) return { ...session, renewalMs: Date.now() + RETRY_MS };
    throw new Error(`Your login cannot be renewed: ${failure.message}.`);
  }
}

/** Make the refresh token of this tab useless. Returns the `url` of the provider's logout. */
export const revoke = ({ idToken, refreshToken }) =>
  post("logout", { id_token: idToken, refresh_token: refreshToken });

/** End the session at the provider too, so that the next person at this browser must log in. */
export async function endSession(session) {
  const { url } = await revoke(session);
  if (url) location.assign(url);
}
