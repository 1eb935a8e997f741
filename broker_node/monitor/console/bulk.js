// One action for many tasks. The dialog holds the list of the tasks that it counts, and the broker
// changes no others: see TASK.BULK in docs/protocol/task-search.md.
import { ask, notify } from "./dialog.js";
import { forEach, Outcome } from "./selection.js";
import { client, unless } from "./session.js";
import { count, h, plural, set } from "./ui.js";

const TRANSIENT = ["UNAVAILABLE", "TIMEOUT", "CLOSED"];
const TRIES_MAX = 60; // a failover takes some seconds
const RETRY_MS = 1000;
const TASKS_PER_REQUEST = 100; // about 9 KB
const STOPPED = "you have stopped the action";
const RATE = {
  label: "Tasks per second (leave empty for no limit)",
  name: "rate",
  type: "number",
  min: 0.01,
  step: "any",
};

const pause = (milliseconds) => new Promise((resolve) => setTimeout(resolve, milliseconds));
export const sum = (numbers) => numbers.reduce((all, each) => all + each, 0);

/** TASK.COUNT and TASK.BULK can be repeated. */
async function request(command, fields, { isWanted, headers }) {
  for (let tries = 1; ; tries++) {
    try {
      return await client.request(command, fields, headers);
    } catch (failure) {
      if (tries === TRIES_MAX || !TRANSIENT.includes(failure.code)) throw failure;
      await pause(RETRY_MS);
      if (!isWanted()) throw failure;
    }
  }
}

/** The last reply of a command with a cursor, or the one before `isWanted` has become false. */
export async function lastReply(command, fields, { isWanted, onReply = () => {}, headers = {} }) {
  let reply;
  do {
    reply = await request(command, { ...fields, after: reply?.next }, { isWanted, headers });
    onReply(reply);
    if (reply.next && reply.pause_ms) await pause(reply.pause_ms);
  } while (reply.next && isWanted());
  return reply;
}

/** A broker of release 0.11 cannot limit an action to a list of tasks, and refuses the field. */
const textOf = ({ message }) =>
  /`(with_)?tasks`/.test(message)
    ? "Actions for many tasks need the newest release on all brokers. Use the page of each task."
    : message;

/** The tasks of one mailbox to which the action would apply. */
async function countedIn(address, action, filter, isWanted) {
  const tasks = new Map();
  const onReply = (reply) => {
    for (const each of reply.tasks) tasks.set(each.task, { ...each, mail_address: address });
  };
  const fields = { action, filter, dry_run: true, with_tasks: true };
  await lastReply(`TASK.BULK.${address}`, fields, { isWanted, onReply }).catch(
    unless("MAILBOX_NOT_FOUND"),
  );
  return [...tasks.values()];
}

/** Count the tasks of `addresses` that match `filter`, and ask. `scope` says that in words. */
export async function confirmForAll(action, { addresses, filter, scope, refresh, isShown }) {
  let tasks;
  try {
    const inOne = (address) => countedIn(address, action.action, filter, isShown);
    tasks = (await forEach(addresses, inOne)).flat();
  } catch (failure) {
    return notify(textOf(failure));
  }
  // While a count runs, the person can leave the page, or open a dialog and be about to confirm it.
  if (!isShown() || document.querySelector("dialog[open]")) return;
  if (!tasks.length) {
    notify(`None of the matching tasks can be ${action.participle}.`);
    return refresh();
  }
  const text = [h("p", action.text), h("p.hint", scope)];
  const fields = [...(action.fields ?? []), RATE];
  ask(...dialogFor({ ...action, text, fields }, tasks, { filter, refresh }));
}

/**
 * The arguments of `ask`. The action skips those of `tasks` that have stopped matching `filter`.
 */
export function dialogFor(action, tasks, { filter, refresh }) {
  const { verb, text, fields = [], participle } = action;
  const title = `${verb} ${plural(tasks.length, "task")}`;
  const bar = set(h("progress"), { max: tasks.length, value: 0, "aria-label": "Progress" });
  const label = h("span.hint");
  const operation = {
    // With it, the broker knows its own changes after a failover, or after a second confirmation.
    headers: { "mq9-msg-id": crypto.getRandomValues(new BigUint64Array(2)).join("-") },
    isWanted: () => Boolean(bar.closest("dialog[open]")),
    onProgress(done) {
      bar.value = done;
      const progress = `${count(done)} of ${count(tasks.length)} ${participle}.`;
      label.textContent = `${progress} Close this dialog to stop.`;
    },
  };
  const run = async ({ rate, reason }) => {
    const body = { action: action.action, filter, reason, rate: Number(rate) || null };
    const outcome = await changeAll(tasks, body, operation);
    label.textContent = "";
    refresh();
    if (operation.isWanted()) outcome.report("task", participle);
    else notify(outcome.text("task", participle));
  };
  return [title, [text, bar, label], fields, title, run];
}

/** [[address, tasks], ...]. The oldest task comes first, which keeps the order of a fair key. */
function* batchesOf(tasks) {
  const sorted = tasks.toSorted(
    (one, other) => one.created_ms - other.created_ms || one.input_id - other.input_id,
  );
  for (const [address, own] of Map.groupBy(sorted, (each) => each.mail_address))
    for (let at = 0; at < own.length; at += TASKS_PER_REQUEST)
      yield [address, own.slice(at, at + TASKS_PER_REQUEST)];
}

const seen = ({ task, generation, created_ms, retries = 0 }) => ({
  task,
  generation,
  created_ms,
  retries,
});

/** Each task gets one outcome. */
async function changeAll(tasks, body, { headers, isWanted, onProgress }) {
  const outcome = new Outcome();
  let stop = ""; // why no further request is sent
  let pauseMs = 0; // the rate also holds between two batches
  for (const [address, batch] of batchesOf(tasks)) {
    if (pauseMs && isWanted()) await pause(pauseMs);
    if (!isWanted()) stop ||= STOPPED;
    let latest = null;
    let problem = "";
    const onReply = (reply) => {
      latest = reply;
      onProgress(outcome.done + reply.done);
    };
    try {
      const options = { headers, isWanted, onReply };
      const fields = { ...body, tasks: batch.map(seen) };
      if (!stop) await lastReply(`TASK.BULK.${address}`, fields, options);
    } catch (failure) {
      problem = textOf(failure);
      if (TRANSIENT.includes(failure.code)) {
        stop = "the action has stopped, because the broker did not reply";
        problem = `${problem.replace(/\.?$/, ".")} Some of these may have changed all the same.`;
      }
    }
    pauseMs = latest?.pause_ms;
    const left = batch.length - (latest ? addReply(outcome, latest) : 0);
    if (left) outcome.fail(problem || stop || STOPPED, left);
  }
  return outcome;
}

/** This very action may have canceled or deleted a subtask, together with its parent. */
function otherCause(state) {
  const example = ["canceled", "deleted"].includes(state) ? ", such as with its parent" : "";
  return `the task has changed${example}: it is ${state}`;
}

/** Returns how many tasks the reply accounts for. */
function addReply(outcome, { done, failed, failures, skipped, acted_first: names }) {
  const colleague = `somebody else acted first${names.length ? ` (${names.join(", ")})` : ""}`;
  outcome.done += done;
  for (const [state, number] of Object.entries(skipped))
    outcome.fail(`${colleague}, or ${otherCause(state)}`, number);
  for (const each of failures) outcome.fail(each.error);
  if (failed > failures.length)
    outcome.fail("further errors are not listed", failed - failures.length);
  return done + failed + sum(Object.values(skipped));
}
