// What all pages share: the connection to the broker, and the names of mailboxes.
import { closeDialog } from "./dialog.js";
import { BrokerError, Client } from "./nats.js";
import { h, link, linkTo, set } from "./ui.js";

export const client = new Client();
export let hasProvider = false; // for single sign-on, after `greeting`
const PAGE_TIMEOUT_MS = 20_000;
const NAMES_MAX = 10_000;
const DEAD_OF_AGENT = /\.[a-z0-9]{8}\.dead$/; // an address with the hash of a name
const OWN_LETTERS = ":mq9-dead"; // ends the address of the dead letters that a mailbox keeps itself
const names = new Map(); // by mailbox id: a promise of the address; empty if this user may not know it
const agentNames = new Map(); // by address: a promise of `nameOf`
export const drafts = new Map(); // by question: the latest answer from this tab, see questions.js

/** The address of the dead letters that a mailbox keeps itself. It has the same owner token. */
export const ownLettersOf = (address) => address.replace(/~|$/, (end) => OWN_LETTERS + end);

/** The header Authorization for the credentials of the user, if there are any. */
function authorization() {
  const { user, pass, auth_token: token } = client.credentials;
  if (token) return { Authorization: `Bearer ${token}` };
  if (!user) return {};
  const bytes = new TextEncoder().encode(`${user}:${pass}`);
  return { Authorization: `Basic ${btoa(String.fromCharCode(...bytes))}` };
}

const get = (path, headers = {}) =>
  fetch(path, { headers, signal: AbortSignal.timeout(PAGE_TIMEOUT_MS) });

/** What the broker says about itself before a login. */
export async function greeting() {
  const found = await (await get("connect")).json();
  hasProvider = found.has_provider ?? hasProvider;
  return found;
}

/** A page below the path of the console, with the login of the user. */
export async function ownPage(path) {
  await client.prepare();
  const { credentials } = client;
  const response = await get(path, authorization());
  if (response.status === 403) throw new BrokerError((await response.json()).error, "FORBIDDEN");
  if (response.status !== 401) return response.json();
  if (client.user && credentials === client.credentials) throw client.endSession();
  throw client.sessionEnd ?? new BrokerError("Log in first.", "LOGIN");
}

/** A monitoring page of the broker. It needs no login, unless a proxy forwards only the console. */
export async function page(path) {
  if (!client.user) {
    const response = await get(`../${path}`).catch(() => null);
    const found = response?.ok && (await response.json().catch(() => null));
    if (found) return found;
  }
  return ownPage(`pages/${path}`);
}

/** Names the brokers whose rows are not in a page about all brokers. */
export const missingHint = ({ missing }) =>
  missing.length > 0 &&
  h("p.hint", `This list omits brokers that are not responding: ${missing.join(", ")}.`);

/** At least `limit` items of a command with pages, if there are so many. `field`: the list in its reply. */
export async function collect(command, fields, field, limit) {
  const items = [];
  for (let after = ""; after !== undefined && items.length < limit; ) {
    const reply = await client.request(command, {
      ...fields,
      after,
      limit: Math.min(limit - items.length, 1000),
    });
    items.push(...reply[field]);
    after = reply.next;
  }
  return items;
}

/** For `catch`: null in place of the errors with these codes. */
export function unless(...codes) {
  return (failure) => {
    if (!codes.includes(failure.code)) throw failure;
    return null;
  };
}

/** The mailboxes that MAILBOX.LS finds among all; null if this user may not list them. */
export const findMailboxes = (fields, limit) =>
  collect("MAILBOX.LS", { ...fields, all: true }, "mailboxes", limit).catch(unless("FORBIDDEN"));

/** The address of a mailbox on a monitoring page. Most addresses are secrets, which only operators may look up. */
export function addressOf({ id, mail_address: address }) {
  if (address !== "(hidden)") return Promise.resolve(address);
  if (!names.has(id)) {
    if (names.size >= NAMES_MAX) names.clear();
    const onFailure = (failure) => {
      if (!["FORBIDDEN", "LOGIN"].includes(failure.code)) names.delete(id); // ask again later
      return "";
    };
    names.set(
      id,
      client
        .request(`MAILBOX.INFO.$mailboxes.${id}`)
        .then((mailbox) => mailbox.mail_address, onFailure),
    );
  }
  return names.get(id);
}

/** What people call a mailbox: the name of its agent, if this user may know it, or else its address. */
export function nameOf(address) {
  const [own] = address.split("~");
  if (/[\s$*>]/.test(own)) return Promise.resolve(own); // no agent has such an address
  if (DEAD_OF_AGENT.test(own)) return nameOfDeadLetters(own);
  if (own.endsWith(OWN_LETTERS))
    return Promise.resolve(`${own.slice(0, -OWN_LETTERS.length)} (dead letters)`);
  if (!agentNames.has(address)) {
    if (agentNames.size >= NAMES_MAX) agentNames.clear();
    const onFailure = (failure) => {
      if (failure.code !== "FORBIDDEN") agentNames.delete(address); // ask again later
      return own;
    };
    const reply = client.request(`MAILBOX.INFO.${address}`);
    agentNames.set(
      address,
      reply.then((box) => box.agent || own, onFailure),
    );
  }
  return agentNames.get(address);
}

async function nameOfDeadLetters(address) {
  const source = address.slice(0, -".dead".length);
  const name = await nameOf(source);
  return name === source ? address : `${name} (dead letters)`;
}

/** What to look for in addresses. That of an agent has dots between the words of its name. */
export const addressPart = (text) => text.split("~")[0].replace(/\s+/g, ".");

/** A link to a mailbox or, with a `text`, a button for a page about it. */
export function mailboxLink(mailbox, target = "mailbox", text = "") {
  const view = h("span.unknown", text || !mailbox.id ? "" : `mailbox ${mailbox.id}`);
  const parts = (address) => {
    if (address.startsWith("$mqtt.")) return ["device", mailbox.id];
    return ["failed", "asking", "open"].includes(target)
      ? ["tasks", address, target]
      : [target, address];
  };
  addressOf(mailbox).then(async (address) => {
    if (!address) return;
    const isComplete =
      "agent" in mailbox && mailbox.mail_address === address && !DEAD_OF_AGENT.test(address);
    const name = text || (isComplete ? mailbox.agent || address : await nameOf(address));
    view.replaceWith(link(name, parts(address), text && "button"));
  });
  return view;
}

/** What a person can do to see the names of these mailboxes, if some are hidden. */
export function namesHint(mailboxes) {
  const text = [
    "Mailbox names are secrets, so some are hidden. To see them, run “mq9 console” on the broker's machine, ",
    "and open its link; or log in as a user who may manage $mailboxes.>",
  ];
  const hint = set(h("p.hint", text), { hidden: true });
  Promise.all(mailboxes.map(addressOf)).then(
    (addresses) => (hint.hidden = !addresses.includes("")),
  );
  return hint;
}

/** A field whose text selects a page. */
export function searchForm(target, label, verb = "Open", value = "") {
  const field = set(h("input"), {
    type: "search",
    value,
    placeholder: label,
    "aria-label": label,
    spellcheck: false,
  });
  const onsubmit = (event) => {
    event.preventDefault();
    location.hash = linkTo(target, field.value.trim());
  };
  return set(h("form.search", field, h("button", verb)), { onsubmit });
}

/** Drop what the console has learned with the rights of a user. */
export function forgetUser() {
  names.clear();
  agentNames.clear();
  drafts.clear();
  closeDialog();
  // A closed dialog keeps its content, which can be a password.
  document.getElementById("dialog").replaceChildren();
}
