// The frame of the console: selects the page from the URL, logs in, and reads the state of the broker.
import { agent } from "./agent.js";
import { agents } from "./agents.js";
import { brokers } from "./brokers.js";
import { conversation } from "./conversation.js";
import { device } from "./devices.js";
import { flows } from "./flows.js";
import { inbox, question } from "./inbox.js";
import { loginAtStart, loginButton, showUser } from "./login.js";
import { devices, mailbox, mailboxes, schedules, search, streams } from "./mailboxes.js";
import { offsets } from "./offsets.js";
import { overview } from "./overview.js";
import { clear, leave, show } from "./refresh.js";
import { client, greeting, page } from "./session.js";
import "./steady.js";
import { task } from "./task.js";
import { tasks } from "./tasks.js";
import { ownState } from "./tenant.js";
import { button, focusPage, h, linkTo } from "./ui.js";
import { workers } from "./workers.js";

const OF_MAILBOXES = {
  mailboxes,
  mailbox,
  search,
  conversation,
  streams,
  devices,
  device,
  offsets,
};
const PAGES = {
  __proto__: null,
  "": overview,
  ...OF_MAILBOXES,
  inbox,
  question,
  tasks,
  task,
  agents,
  agent,
  flows,
  workers,
  schedules,
  brokers,
};
const SECTIONS = {
  __proto__: null,
  question: "inbox",
  task: "tasks",
  agent: "agents",
  flows: "agents",
};
for (const name of Object.keys(OF_MAILBOXES)) SECTIONS[name] = "mailboxes";
const USES_STATE = [overview, brokers]; // the state is old after a page that follows its own

let state = {}; // of the brokers, from /backlogz; or of the tenant of the user
let hasTenants = false;
let refusal = null; // why this user gets no state
let loading = null; // the promise for the first state of the present user
let changes = 0; // counts the changes of the page or user, so that a slow one does not undo a newer one
let drawnHash = null; // of the page that is shown

function decoded(part) {
  try {
    return decodeURIComponent(part);
  } catch {
    return part;
  }
}

const route = (hash = location.hash) => hash.replace(/^#\/?/, "").split("/").map(decoded);
const pageOf = (name) =>
  client.tenant && name === "brokers" ? overview : (PAGES[name] ?? overview);
const isOverview = () => pageOf(route()[0]) === overview;

/** What a person can do about a page that cannot be shown. */
function failureView({ code, message }) {
  showUser(); // the session may have ended
  const buttons = code === "LOGIN" ? loginButton() : button("Try again", reload, "primary");
  return h("section.verdict.bad", h("h1", "This page cannot be shown"), h("p", message), buttons);
}

function titleOf(name, parts) {
  if (!name) return "overview";
  if (name === "question") return name;
  const endsWithPosition = ["conversation", "workers"].includes(name);
  return (endsWithPosition ? parts[0] : parts.findLast(Boolean)) || name;
}

function showHeader(name, parts) {
  for (const link of document.querySelectorAll("header nav a")) {
    link.ariaCurrent = link.hash === linkTo(SECTIONS[name] ?? name) ? "page" : null;
    link.hidden = Boolean(client.tenant) && link.hash === linkTo("brokers");
  }
  showUser();
  document.title = `${titleOf(name, parts)} · mq9`;
}

/** Draw the page of the URL. From then on, refresh.js keeps it current. */
function draw({ isSamePage }) {
  const [name, ...parts] = route();
  showHeader(name, parts);
  const render = async (context) => {
    if (refusal || client.sessionEnd) throw client.sessionEnd ?? refusal;
    return pageOf(name)({ ...context, state, parts });
  };
  drawnHash = location.hash;
  return show({ render, failureView, prepare: update, redraw }, { isSamePage });
}

/** An action can end while another page is loading. That one is current anyway. */
async function redraw() {
  if (drawnHash === location.hash) await draw({ isSamePage: true });
}

/** If the broker has tenants, the login decides what the console shows. */
async function readState() {
  const found = await greeting().catch(() => ({}));
  hasTenants = found.has_tenants ?? hasTenants;
  if (hasTenants) await client.identify();
  if (client.tenant) return isOverview() ? ownState() : { now_ms: Date.now() };
  return page("backlogz").catch((failure) => {
    if (["LOGIN", "FORBIDDEN"].includes(failure.code)) throw failure;
    return { ...state, cluster: null, isSilent: true, problem: "The broker is not responding." };
  });
}

async function update() {
  const { credentials } = client;
  const result = await readState().then(
    (found) => [found, null],
    (failure) => [{}, failure],
  );
  if (credentials === client.credentials) [state, refusal] = result; // otherwise it is that of another user
}

/** Show the page for a new user. */
async function reload() {
  const number = ++changes;
  state = {};
  drawnHash = null;
  showUser();
  clear();
  await (loading = update());
  if (number === changes) await draw({ isSamePage: false });
}

async function navigate({ oldURL }) {
  if (location.hash.startsWith("#key=")) return location.reload(); // pasted into an open console
  const isOtherSpan = isOverview() && !route(new URL(oldURL).hash)[0]; // only the time of the charts has changed
  const number = ++changes;
  drawnHash = null;
  if (!isOtherSpan) {
    document.getElementById("dialog").close(); // it belongs to the old page
    leave();
  }
  await loading; // without a state, the overview would report that everything works
  if (client.tenant || refusal || USES_STATE.includes(pageOf(route()[0]))) await update();
  if (number !== changes) return;
  await draw({ isSamePage: isOtherSpan });
  if (isOtherSpan || number !== changes) return;
  scrollTo(0, 0);
  focusPage();
}

function setTheme(theme) {
  document.documentElement.style.colorScheme = localStorage.theme = theme;
}
if (localStorage.theme) setTheme(localStorage.theme);
document.getElementById("theme").onclick = () => {
  const theme =
    localStorage.theme ?? (matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light");
  setTheme(theme === "dark" ? "light" : "dark");
};

document.querySelector(".skip").onclick = (event) => {
  event.preventDefault(); // the URL selects the page
  document.getElementById("main").focus();
};
await loginAtStart(reload);
addEventListener("hashchange", navigate);
await reload();
