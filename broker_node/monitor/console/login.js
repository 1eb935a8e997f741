// The ways to log in and out. All tabs of a browser share a login, so that a link works in a new
// tab, and a logout ends it in all of them: see stored.js.
import { ask, notify } from "./dialog.js";
import { dropDrafts, putDraftsAside, useDraftsOf } from "./drafts.js";
import { client, forgetUser, hasProvider } from "./session.js";
import { endSession, finishLogin, revoke, startLogin } from "./sso.js";
import {
  consoleUrl,
  currentVisit,
  endVisit,
  hasMissedLogout,
  isPageOutdated,
  isProviderLoginDue,
  joinVisit,
  onProviderLogin,
} from "./stored.js";
import { button, h, set } from "./ui.js";

const TIMEOUT_MS = 20_000;
const FIELDS = [
  { label: "User (empty for an API key or token)", name: "user", autocomplete: "username" },
  {
    label: "Password, API key or token",
    name: "secret",
    type: "password",
    autocomplete: "current-password",
    required: true,
  },
];

const userButton = document.getElementById("user");
// Only pages of the same origin can use this channel, and it stores nothing.
const tabs = new BroadcastChannel(`mq9 ${consoleUrl.pathname}`);
let question = null; // the number of this tab's open question to the others
let onChange = () => {};

const failureText = (failure) => `The login has failed: ${failure.message}.`;
const goToProvider = () => startLogin().catch((failure) => showFailure(failureText(failure)));

function showFailure(text) {
  ask("Single sign-on", h("p.problem", text), [], "Try again", startLogin);
}

export function showUser() {
  const name = client.session ? client.user : client.tenant || client.user;
  userButton.replaceChildren(h("span", client.user ? `Log out ${name}` : "Log in"));
}

const providerButton = () => button("Log in with single sign-on", goToProvider, "primary");
export const loginButton = () =>
  hasProvider ? providerButton() : button("Log in", askLogin, "primary");

function askLogin() {
  question = null; // a late answer must not replace the person's own choice
  const text = [
    hasProvider && h("p", providerButton()),
    !isSecureContext &&
      h("p", "This connection is not encrypted: others on the network can read your password."),
  ];
  ask("Log in", text, FIELDS, "Log in", ({ user, secret }) => {
    const credentials = user ? { user, pass: secret } : { auth_token: secret };
    return logIn({ credentials, visit: currentVisit() });
  });
}

/** The one entrance of all logins. If it throws, the tab stays as it is. */
async function logIn(login) {
  const { user, tenant } = await client.login(login);
  forgetUser();
  useDraftsOf(JSON.stringify([tenant, user]));
  onChange();
}

/** Log in with the secret of a link: a code that works once, or a key. */
async function loginByLink(secret) {
  const visit = currentVisit();
  const key = secret.startsWith("mq9code_") ? await keyForCode(secret) : secret;
  await logIn({ credentials: { auth_token: key }, visit });
}

async function keyForCode(code) {
  const response = await fetch("login", {
    method: "POST",
    headers: { "Mq9-Code": code },
    signal: AbortSignal.timeout(TIMEOUT_MS),
  });
  const { key, error } = await response.json();
  if (error) throw new Error(error);
  return key;
}

/** Returns whether the provider has sent the person here. */
async function loginByProvider() {
  try {
    const finished = await finishLogin();
    if (!finished) return false;
    await logIn({ credentials: { auth_token: finished.session.token }, ...finished });
    onProviderLogin();
  } catch (failure) {
    const refusal = "The broker does not accept the provider's token. Its log says why.";
    showFailure(failure.code === "LOGIN" ? refusal : failureText(failure));
  }
  return true;
}

/** The button Back at the provider must not lead there again. */
const isByHistory = () => performance.getEntriesByType("navigation")[0]?.type === "back_forward";

/**
 * Ask the other tabs for their login. A refresh token may work only once, so each tab gets its own
 * from the provider. A tab that has one only asks whether it is the duplicate of another.
 */
function askOtherTabs() {
  question = crypto.getRandomValues(new BigUint64Array(1))[0];
  tabs.postMessage({ kind: "who", number: question, refreshToken: client.session?.refreshToken });
}

function answerOtherTab({ number, refreshToken }) {
  const isOfUse = refreshToken ? refreshToken === client.session?.refreshToken : client.user;
  if (!isOfUse) return;
  const credentials = client.session ? null : client.credentials;
  tabs.postMessage({ kind: "user", number, credentials, visit: currentVisit() });
}

async function onAnswerOfTab({ number, credentials, visit }) {
  if (number !== question || visit !== currentVisit()) return;
  question = null;
  // If the broker refuses them, the person sees the button to log in.
  if (credentials) return logIn({ credentials, visit }).catch(() => {});
  if (client.session) client.endSession(); // its refresh token is that of the other tab
  await goToProvider();
}

/** Leave nothing on the screen that the user who has gone was allowed to see. */
function showLoggedOut() {
  forgetUser();
  set(document.getElementById("notice"), { hidden: true }).replaceChildren();
  onChange();
}

/** Remove from this tab all that belongs to the visit that has ended. */
function leaveVisit() {
  question = null;
  client.logout();
  dropDrafts();
  joinVisit();
  showLoggedOut();
}

/** Catch up with what has happened to the login outside of this page. */
function followBrowser() {
  if (isPageOutdated()) {
    client.suspend();
    document.body.hidden = true;
    return location.reload();
  }
  if (!hasMissedLogout()) return;
  const { session } = client;
  leaveVisit();
  // A provider may end a newer login of the same person together with the old token.
  if (session && isProviderLoginDue()) revoke(session).catch(() => {}); // no tab has it any more
}

function logout() {
  const { session } = client;
  endVisit();
  leaveVisit();
  if (!session) return;
  endSession(session).catch((failure) =>
    notify(`You are still logged in at the provider: ${failure.message}.`),
  );
}

/** This is no logout: the same user gets the drafts back. */
function onSessionEnd() {
  putDraftsAside(); // while the dialog still has its form
  showLoggedOut();
}

function onPageRuns() {
  if (!isPageOutdated()) client.resume();
  followBrowser();
}

/** Browsers differ in which of these events they send, and in their order. */
function watchBrowser() {
  client.followBrowser = followBrowser;
  client.onSessionEnd = onSessionEnd;
  addEventListener("storage", followBrowser);
  addEventListener("visibilitychange", () => document.hidden || followBrowser(), { capture: true });
  for (const name of ["pagehide", "freeze"])
    addEventListener(name, () => client.suspend(), { capture: true });
  for (const name of ["pageshow", "resume"]) addEventListener(name, onPageRuns, { capture: true });
  tabs.onmessage = ({ data }) => {
    followBrowser();
    if (isPageOutdated()) return;
    if (data.kind === "who") answerOtherTab(data);
    else onAnswerOfTab(data);
  };
}

/** Log in with what the URL brings, or else as the other tabs. Each later change calls `redraw`. */
export async function loginAtStart(redraw) {
  followBrowser();
  watchBrowser();
  const key = /^#key=([\w-]+)$/.exec(location.hash)?.[1]; // from `mq9 console`
  if (key) {
    history.replaceState(null, "", "#/");
    await loginByLink(key).catch((failure) => notify(failure.message));
  }
  const isFromProvider = await loginByProvider();
  onChange = redraw;
  userButton.onclick = () => (client.user ? logout() : askLogin());
  const needsLogin = !client.user && !isByHistory();
  if (!isFromProvider && (needsLogin || client.session?.refreshToken)) askOtherTabs();
}
