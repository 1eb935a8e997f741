// What decides when a mailbox delivers work: its limits, fair keys, schedules and webhook.
import { noEffect } from "./conflicts.js";
import { askButton, notify } from "./dialog.js";
import { client, collect, findMailboxes, unless } from "./session.js";
import { timeText } from "./time.js";
import { ago, badge, count, elapsed, facts, h, keyed, link, plural, section, table } from "./ui.js";

const SCHEDULES_MAX = 250;
const TASKS_MAX = 1000; // whose keys are counted
const KEYS_MAX = 20;
const SETTINGS = ["cron", "every", "at", "timezone"]; // of a schedule, as far as its row shows them
const runsByLogin = new WeakMap(); // see `ownRuns`
const seconds = (value) => elapsed(1000 * value);
// The options of a mailbox: the label, and the text for a value.
const LIMITS = {
  key_limit: ["Per fair key", (value) => `${count(value)} at a time`],
  rate_limit: ["Rate limit", (value) => `${value} per second`],
  overtake_limit: ["Overtaken by at most", (value) => plural(value, "message")],
  max_deliver: ["Attempts", (value) => `at most ${count(value)}`],
  attempt_timeout: ["Attempt timeout", seconds],
  retry_delay: ["Retry backoff", (values) => values.map(seconds).join(", ")],
  ack_wait: ["Lease", seconds],
  task_keep: ["Task retention", seconds],
  dead_letter: [
    "Dead letters",
    (value) => (value === "(hidden)" ? value : link(value, ["search", value])),
  ], // it may not exist yet
};
const WEBHOOK_COLUMNS = ["URL", "Outcome", "#Last call", "#Calls", "#Failed"];
const ifAny = unless("FORBIDDEN", "WEBHOOK_NOT_FOUND", "INVALID_REQUEST", "INVALID_ADDRESS");

/** The sections for the page of a mailbox, as far as it has these things and the user may see them. */
export async function deliverySections(address, box, refresh) {
  const [hook, planned, open] = await Promise.all([
    client.request(`WEBHOOK.GET.${address}`).catch(ifAny),
    client.request(`SCHEDULE.LIST.${address}`, { limit: SCHEDULES_MAX }).catch(ifAny),
    collect(`TASK.LIST.${address}`, { state: "open", why: true }, "tasks", TASKS_MAX).catch(ifAny),
  ]);
  const limits = Object.entries(LIMITS).map(([name, [label, text]]) => [
    label,
    box[name] && text(box[name]),
  ]);
  const schedules = planned?.schedules.map((each) => ({ ...each, mail_address: address })) ?? [];
  return [
    box.stopped?.map((each) => h("p.problem", `Stopped (${each.kind}): ${each.reason}`)),
    limits.some(([, value]) => value) && section("Limits", facts(limits)),
    hook && section("Webhook", table(WEBHOOK_COLUMNS, [webhookRow(hook.webhook)])),
    schedules.length > 0 &&
      section(
        planned.next ? "Schedules (first page)" : "Schedules",
        scheduleTable(schedules, refresh),
      ),
    open?.some((each) => each.key) && section("Fair keys", keyTable(address, open)),
  ];
}

/** The schedules and webhooks of all mailboxes: about `limit` of each. */
export async function allSchedules(refresh, limit = SCHEDULES_MAX) {
  const having = async (field) =>
    (await findMailboxes({ having: field }, limit))?.filter((box) => box[field]);
  const [planned, hooked] = await Promise.all([having("schedules"), having("webhook")]);
  if (!planned)
    return h(
      "p.hint",
      "Only operators can list these for all mailboxes. Open a mailbox to see its own.",
    );
  const schedules = [];
  for (const { mail_address, agent, schedules: first } of planned) {
    for (let page = first; page && schedules.length < limit; ) {
      schedules.push(...page.schedules.map((each) => ({ ...each, mail_address, agent })));
      const request = { after: page.next, limit: SCHEDULES_MAX };
      page = page.next && (await client.request(`SCHEDULE.LIST.${mail_address}`, request));
    }
  }
  const nextMs = (each) => (!each.paused && each.next_ms) || Number.MAX_VALUE;
  schedules.sort((one, other) => nextMs(one) - nextMs(other));
  const hooks = hooked.map((box) => [
    link(box.agent || box.mail_address, ["mailbox", box.mail_address], "name"),
    ...webhookRow(box.webhook),
  ]);
  const isCut = Math.max(schedules.length, hooked.length) >= limit;
  return [
    isCut && h("p.hint", "This list is truncated. ", link("Show more", ["schedules", 2 * limit])),
    section("Schedules", scheduleTable(schedules, refresh, true)),
    section("Webhooks", table(["Mailbox", ...WEBHOOK_COLUMNS], hooks, "No webhooks.")),
  ];
}

/** Without the secret, and without the query of the URL, which often contains another one. */
const webhookRow = ({ url, calls, failures, last_ms: lastMs, problem }) => [
  url.split("?")[0],
  problem ? h("span.problem", problem) : lastMs ? "succeeded" : "–",
  lastMs ? ago(lastMs) : "–",
  count(calls),
  count(failures),
];

function keyTable(address, open) {
  const keys = [...Map.groupBy(open, (each) => each.key)].filter(([key]) => key);
  const largest = keys.sort(([, one], [, other]) => other.length - one.length).slice(0, KEYS_MAX);
  const rows = largest.map(([key, tasks]) => [
    link(key, ["tasks", address, "open", new URLSearchParams({ key })]),
    count(tasks.filter((each) => each.state === "working").length),
    count(tasks.filter((each) => each.state !== "working").length),
  ]);
  const isCut = keys.length > KEYS_MAX || open.length >= TASKS_MAX;
  const hint =
    isCut &&
    h("p.hint", `The most frequent keys of the latest ${plural(open.length, "open task")}.`);
  return [hint, table(["Key", "#Running tasks", "#Waiting tasks"], rows)];
}

function outcomeView({ mail_address: address, problem, runs, last_task: task, last_state: state }) {
  if (problem) return h("span.problem", problem);
  if (state) return link(badge(state), ["task", address, task]);
  return runs ? "sent" : null;
}

const idOf = ({ mail_address: address, name }) => `${address} ${name}`;

function whenText({ cron, every, timezone }) {
  const zone = h("div.hint", `in the schedule's zone, ${timezone || "UTC"}`);
  if (cron) return h("div", cron, zone);
  return every ? `every ${seconds(every)}` : "once";
}

function nextRunView({ paused, next_ms: nextMs }) {
  if (paused) return badge("paused");
  return nextMs ? timeText(nextMs) : "–";
}

/** The present state of a schedule; undefined if it is gone. */
async function findSchedule({ mail_address: address, name }) {
  let page, found;
  do {
    const request = { after: page?.next, limit: SCHEDULES_MAX };
    page = await client.request(`SCHEDULE.LIST.${address}`, request);
    found = page.schedules.find((each) => each.name === name);
  } while (!found && page.next);
  return found;
}

/** Throws unless a schedule is still as its row has shown it. */
async function checkSchedule(shown) {
  const found = await findSchedule(shown);
  const name = `“${shown.name}”`;
  if (!found) throw noEffect(`Somebody removed ${name} first.`);
  if (SETTINGS.some((each) => found[each] !== shown[each]))
    throw noEffect(`Somebody changed ${name} first.`);
  if (found.paused !== shown.paused)
    throw noEffect(`Somebody ${found.paused ? "paused" : "resumed"} ${name} first.`);
}

function runButton(schedule, refresh) {
  const { mail_address: address, name } = schedule;
  const run = async () => {
    await checkSchedule(schedule);
    const { task, quarantined } = await client.request(`SCHEDULE.RUN.${address}`, { name });
    const target = task ? ["task", address, task] : null;
    ownRuns().set(idOf(schedule), target);
    const mailbox = link("See the mailbox", ["mailbox", address]);
    if (quarantined) notify("The content policy quarantined the message for review.");
    else if (task) notify([`“${name}” has opened a task. `, link("See the task", target)]);
    else notify([`“${name}” has sent its message. `, mailbox]);
    refresh();
  };
  const text = `“${name}” sends its message once, in addition to its scheduled runs.`;
  return askButton("Run now", text, "Run now", run);
}

function pauseButton(schedule, refresh) {
  const { mail_address: address, name, paused } = schedule;
  const verb = paused ? "Resume" : "Pause";
  return askButton(verb, `While paused, “${name}” sends no messages.`, verb, async () => {
    await checkSchedule(schedule);
    await client.request(`SCHEDULE.PAUSE.${address}`, { name, paused: !paused });
    notify(`“${name}” is ${paused ? "resumed" : "paused"}.`);
    refresh();
  });
}

/** By schedule: the task that “Run now” has opened here. The broker keeps only scheduled runs. */
function ownRuns() {
  if (!runsByLogin.has(client.credentials)) runsByLogin.set(client.credentials, new Map());
  return runsByLogin.get(client.credentials);
}

function outcomesView(schedule) {
  const [outcome, target] = [outcomeView(schedule), ownRuns().get(idOf(schedule))];
  if (!target) return outcome ?? "–";
  return h("div", outcome, h("div", link("See the task of your run", target)));
}

function scheduleTable(schedules, refresh, withMailbox = false) {
  const rows = schedules.map((each) => [
    keyed(h("span.name", each.name), idOf(each)),
    ...(withMailbox
      ? [link(each.agent || each.mail_address, ["mailbox", each.mail_address], "name")]
      : []),
    whenText(each),
    nextRunView(each),
    each.last_ms ? ago(each.last_ms) : "–",
    outcomesView(each),
    h("div", count(each.runs), each.skipped > 0 && h("div.hint", `${count(each.skipped)} skipped`)),
    h("div.actions", runButton(each, refresh), pauseButton(each, refresh)),
  ]);
  const columns = [
    "Name",
    ...(withMailbox ? ["Agent or mailbox"] : []),
    "When",
    "Next run",
    "#Last run",
    "Last outcome",
    "#Runs",
    "",
  ];
  return table(columns, rows, "No schedules.");
}
