// The ways to log in and out. All tabs of a browser share them, so that a link works in a new tab.
import { ask, notify } from "./dialog.js";
import { client, forgetUser } from "./session.js";
import { endSession, finishLogin, startLogin } from "./sso.js";
import { button, h } from "./ui.js";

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

// Only pages of the same origin can use this channel, and it stores nothing.
const tabs = new BroadcastChannel(`mq9 ${location.pathname}`);

const failureText = (failure) => `The login has failed: ${failure.message}.`;
const goToProvider = () => startLogin().catch((failure) => showFailure(failureText(failure)));

function showFailure(text) {
  ask("Single sign-on", h("p.problem", text), [], "Try again", startLogin);
}

export const providerButton = () => button("Log in with single sign-on", goToProvider, "primary");

export function askLogin(hasProvider, onLogin) {
  const text = [
    hasProvider && h("p", providerButton()),
    !isSecureContext &&
      h("p", "This connection is not encrypted: others on the network can read your password."),
  ];
  ask("Log in", text, FIELDS, "Log in", async ({ user, secret }) => {
    await client.login(user ? { user, pass: secret } : { auth_token: secret });
    forgetUser();
    onLogin();
  });
}

/** Log in with the secret of a link: a code that works once, or a key. */
async function loginByLink(secret) {
  if (!secret.startsWith("mq9code_")) return client.login({ auth_token: secret });
  const response = await fetch("login", {
    method: "POST",
    headers: { "Mq9-Code": secret },
    signal: AbortSignal.timeout(TIMEOUT_MS),
  });
  const { key, error } = await response.json();
  if (error) throw new Error(error);
  return client.login({ auth_token: key });
}

/** Returns whether the provider has sent the person here. */
async function loginByProvider() {
  try {
    const session = await finishLogin();
    if (session) await client.login({ auth_token: session.token }, session);
    return Boolean(session);
  } catch (failure) {
    const refusal = "The broker does not accept the provider's token. Its log says why.";
    showFailure(failure.code === "LOGIN" ? refusal : failureText(failure));
    return true;
  }
}

/** The button Back at the provider must not lead there again. */
const isByHistory = () => performance.getEntriesByType("navigation")[0]?.type === "back_forward";

/** Log in with what the URL brings, or else as the other tabs. `onChange` is called if they change the user. */
export async function loginAtStart(onChange) {
  const key = /^#key=([\w-]+)$/.exec(location.hash)?.[1]; // from `mq9 console`
  if (key) {
    history.replaceState(null, "", "#/");
    await loginByLink(key).catch((failure) => notify(failure.message));
  }
  const isBack = await loginByProvider();
  let isAsking = !client.user && !isBack && !isByHistory();
  tabs.onmessage = async ({ data: { kind, credentials } }) => {
    if (kind === "who" && client.user) {
      // A refresh token may work only once, so each tab gets its own from the provider.
      tabs.postMessage({ kind: "user", credentials: client.session ? null : client.credentials });
    } else if (kind === "user" && isAsking && !client.user) {
      isAsking = false;
      if (!credentials) return goToProvider();
      await client.login(credentials).catch(() => client.logout());
      forgetUser();
      onChange();
    } else if (kind === "logout" && client.user) {
      client.logout();
      forgetUser();
      onChange();
    }
    if (kind === "logout") isAsking = false;
  };
  if (isAsking) tabs.postMessage({ kind: "who" });
}

export function logout() {
  const { session } = client;
  client.logout();
  forgetUser();
  tabs.postMessage({ kind: "logout" });
  if (session)
    endSession(session).catch((failure) =>
      notify(`You are still logged in at the provider: ${failure.message}.`),
    );
}
