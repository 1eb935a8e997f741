// How many tasks match a search, their errors, and actions for all of them. The broker does the work; the page follows its cursors.
import { ask, notify } from "./dialog.js";
import { forEach, Outcome } from "./selection.js";
import { client, unless } from "./session.js";
import { badge, button, count, h, plural, set, table } from "./ui.js";

const TRANSIENT = ["UNAVAILABLE", "TIMEOUT", "CLOSED"];
const TRIES_MAX = 60; // a failover takes some seconds
const RETRY_MS = 1000;
const GROUPS_SHOWN = 10;
const RATE = {
  label: "Tasks per second (leave empty for no limit)",
  name: "rate",
  type: "number",
  min: 0.01,
  step: "any",
};

const pause = (milliseconds) => new Promise((resolve) => setTimeout(resolve, milliseconds));
const sum = (numbers) => numbers.reduce((all, each) => all + each, 0);

/** Both commands can be repeated. */
async function request(command, fields) {
  for (let tries = 1; ; tries++) {
    try {
      return await client.request(command, fields);
    } catch (failure) {
      if (tries === TRIES_MAX || !TRANSIENT.includes(failure.code)) throw failure;
      await pause(RETRY_MS);
    }
  }
}

/** The last reply, or the one before `isWanted` has become false. */
async function follow(command, fields, { isWanted = () => true, onReply = () => {} } = {}) {
  let reply;
  do {
    reply = await request(command, { ...fields, after: reply?.next });
    onReply(reply);
    if (reply.next && reply.pause_ms) await pause(reply.pause_ms);
  } while (reply.next && isWanted());
  return reply;
}

/** [[name, number], ...] with one entry for each name, the largest first. */
function merged(pairs) {
  const sums = [...Map.groupBy(pairs, ([name]) => name)].map(([name, same]) => [
    name,
    sum(same.map(([, number]) => number)),
  ]);
  return sums.sort(([, one], [, other]) => other - one);
}

/** It fills itself later, because a count reads all tasks. `search`: `addresses`, `filter`, `actions`, `groupLink`,
 * `refresh` and `isShown`. */
export function totalsView(search) {
  const view = h("div.totals", h("p.hint", "Counting…"));
  totals(search).then(
    (content) => view.replaceChildren(h("div", content)),
    (failure) => view.replaceChildren(h("p.hint", `Totals are unavailable: ${failure.message}`)),
  );
  return view;
}

async function totals(search) {
  const { addresses: all, filter, actions, groupLink, isShown } = search;
  const countIn = (address) => follow(`TASK.COUNT.${address}`, { filter }, { isWanted: isShown });
  const counts = await forEach(all, (address) =>
    countIn(address).catch(unless("FORBIDDEN", "MAILBOX_NOT_FOUND")),
  );
  const addresses = all.filter((_, index) => counts[index]?.total);
  const states = merged(counts.flatMap((each) => Object.entries(each?.states ?? {})));
  const errors = merged(
    counts.flatMap((each) => each?.errors.map(({ group, count }) => [group, count]) ?? []),
  );
  if (!states.length) return null;
  const forAll = (action, which, more) =>
    button(
      `${action.verb} ${which}`,
      () =>
        confirm(action, { ...search, addresses, filter: { ...filter, ...more } }).catch((failure) =>
          notify(failure.message),
        ),
      action.kind === "dangerous" ? action.kind : "",
    );
  const decisions = filter.waiting === "paused" ? ["accept", "run"] : [];
  const waiting = { code: filter.waiting, decisions };
  const suitable = actions.filter((each) =>
    states.some(([state]) => each.suitable({ state, waiting })),
  );
  const retry = actions.find((each) => each.action === "retry");
  const has = (wanted) => states.some(([state]) => state === wanted);
  // Somebody has stopped the canceled tasks on purpose, so they have their own button.
  const retryButtons = [
    (has("failed") || has("rejected")) &&
      forAll(retry, "all failed", { state: ["failed", "rejected"].filter(has) }),
    has("canceled") && forAll(retry, "all canceled", { state: "canceled" }),
  ];
  const isPartial = counts.some((each) => each?.partial);
  const rows = errors
    .slice(0, GROUPS_SHOWN)
    .map(([group, number]) => [
      groupLink(group),
      isPartial ? `at least ${count(number)}` : count(number),
      forAll(retry, "these", { state: "failed", error_group: group }),
    ]);
  return [
    h(
      "div.bar",
      h("b", plural(sum(states.map(([, number]) => number)), "task")),
      states.length > 1 &&
        states.map(([state, number]) => h("span", count(number), " ", badge(state))),
      suitable.map((action) => (action === retry ? retryButtons : forAll(action, "all"))),
    ),
    rows.length > 0 && table(["Error", "#Failed", "#Action"], rows),
    errors.length > GROUPS_SHOWN && h("p.hint", "Only the most frequent errors are shown."),
  ];
}

/** A dry run gives the number in the dialog. Closing the dialog stops the operation. */
async function confirm(
  { action, verb, text, participle, fields = [] },
  { addresses, filter, refresh },
) {
  const counts = await forEach(addresses, (address) =>
    follow(`TASK.BULK.${address}`, { action, filter, dry_run: true }),
  );
  const total = sum(counts.map((each) => each.total));
  // A task that pauses while the dialog is open is not decided.
  const until = Math.min(filter.until || Infinity, counts[0]?.started_ms ?? Infinity);
  const counted = Number.isFinite(until) ? { ...filter, until } : filter;
  const title = `${verb} ${plural(total, "task")}`;
  const bar = set(h("progress"), { max: total || 1, value: 0, "aria-label": "Progress" });
  const label = h("span.hint");
  const isWanted = () => Boolean(bar.closest("dialog[open]"));
  ask(title, [text, bar, label], [...fields, RATE], title, async ({ rate, reason }) => {
    const outcome = new Outcome();
    const onReply = (reply) => {
      bar.value = outcome.done + reply.done;
      label.textContent = `${count(bar.value)} of ${count(total)} ${participle}. Close this dialog to stop.`;
    };
    const body = { action, filter: counted, reason, rate: Number(rate) || null };
    for (const address of addresses) {
      if (!isWanted()) break;
      const { done, failed, failures } = await follow(`TASK.BULK.${address}`, body, {
        isWanted,
        onReply,
      });
      outcome.done += done;
      for (const each of failures) outcome.fail(each.error);
      if (failed > failures.length)
        outcome.fail("further errors are not listed", failed - failures.length);
    }
    refresh();
    outcome.report("task", participle);
  });
}
