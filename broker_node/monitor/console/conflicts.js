// Explains why an action has had no effect, and for a task, who has changed it first, and how.
import { client, unless } from "./session.js";
import { ENDED } from "./states.js";
import { clockText } from "./time.js";

const EVENTS_MAX = 1000;
const GONE = ["TASK_NOT_FOUND", "TASK_EVICTED"];

export const noEffect = (cause) => new Error(`${cause} Your action had no effect.`);
export const isGone = (failure) => GONE.includes(failure.code);

/** "anna canceled the task first, at 9:41." */
export const actedFirst = ({ by, time_ms: timeMs }, deed) =>
  `${by || "Somebody"} ${deed} first, at ${clockText(timeMs)}.`;

/**
 * What has happened to a task since the page has shown it, as a sentence; null if nothing has.
 * `shown`: the reply of TASK.GET with `why` or `details`. `noun` names the task.
 */
export async function changeSince(address, shown, noun = "the task") {
  const request = { details: true, after: shown.generation, limit: EVENTS_MAX };
  const found = await client
    .request(`TASK.GET.${address}.${shown.task}`, request)
    .catch(unless(...GONE));
  if (!found) return `Somebody deleted ${noun} first, or it has expired.`;
  const { events, state } = found;
  if (!events.length) return null;

  const previous = [shown, ...events];
  const changes = events.map((event, index) => ({ event, deed: deedOf(event, previous[index]) }));
  const byUser = changes.find(({ event, deed }) => deed && event.by);
  const { event, deed } = byUser ?? changes.find((each) => each.deed) ?? {};
  const present = `It is ${found.waiting?.code === "paused" ? "paused again" : state}.`;
  if (!deed) return `Meanwhile, ${noun} has changed. ${present}`;
  const reason = event.reason ? ` The reason: ${event.reason}.` : "";
  if (event.by) return `${actedFirst(event, `${deed} ${noun}`)}${reason}`;
  return `Meanwhile, ${noun} was ${deed}, at ${clockText(event.time_ms)}.${reason}`;
}

/** What somebody has done to cause an event; null for the ordinary work of a task. */
function deedOf(event, previous) {
  if (event.state === "canceled") return "canceled";
  if (event.state !== "submitted") return null;
  if (ENDED.includes(previous.state)) return "retried";
  return event.by || previous.waiting?.code === "paused" ? "resumed" : null;
}

/** Who has sent a signal with this name since the page has shown the task; null if nobody has. */
export async function signalSince(address, shown, name) {
  for (let reply = { next: shown.signals, more: true }; reply.more; ) {
    reply = await client.request(`TASK.SIGNALS.${address}.${shown.task}`, { after: reply.next });
    const signal = reply.signals.find((each) => each.name === name);
    if (signal) return actedFirst(signal, `sent the signal “${name}”`);
  }
  return null;
}
