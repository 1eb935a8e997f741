// The dialog that removes a mailbox. It removes no more than it has counted.
import { lastReply } from "./bulk.js";
import { ask } from "./dialog.js";
import { REDRIVE_GROUP } from "./letters.js";
import { client, ownLettersOf, unless } from "./session.js";
import { ENDED } from "./states.js";
import { h, plural } from "./ui.js";

const TITLE = "Remove the mailbox";
const ifAny = unless("WEBHOOK_NOT_FOUND", "INVALID_REQUEST", "INVALID_ADDRESS");
const FORBIDDEN = Symbol("the user may not count these");
const orForbidden = (failure) => unless("FORBIDDEN")(failure) ?? FORBIDDEN;

async function countTasks(address) {
  const { total, states } = await lastReply(`TASK.COUNT.${address}`, {}, { isWanted: () => true });
  const finished = ENDED.reduce((sum, state) => sum + (states[state] ?? 0), 0);
  return { open: total - finished, finished };
}

async function countSchedules(address) {
  let number = 0;
  const onReply = (page) => (number += page.schedules.length);
  await lastReply(`SCHEDULE.LIST.${address}`, {}, { isWanted: () => true, onReply }).catch(ifAny);
  return number;
}

/** What ends with the mailbox: `counts` by the name of each kind, and the id of its newest message. */
async function lossesOf(address) {
  const [box, tasks, schedules, hook, letters] = await Promise.all([
    client.request(`MAILBOX.INFO.${address}`),
    countTasks(address).catch(orForbidden),
    countSchedules(address).catch(orForbidden),
    client.request(`WEBHOOK.GET.${address}`).catch(ifAny).catch(orForbidden),
    client
      .request(`MAILBOX.INFO.${ownLettersOf(address)}`)
      .catch(unless("MAILBOX_NOT_FOUND", "FORBIDDEN", "INVALID_ADDRESS")),
  ]);
  const counted = (reply, number) => (reply === FORBIDDEN ? FORBIDDEN : number);
  const counts = {
    "open task": counted(tasks, tasks.open),
    schedule: schedules,
    message: box.messages,
    "delayed message": box.delayed,
    "dead letter": letters?.messages ?? 0,
    "finished task": counted(tasks, tasks.finished),
    "consumer group": box.groups.filter((each) => each.name !== REDRIVE_GROUP).length,
    webhook: counted(hook, hook ? 1 : 0),
  };
  return { counts, lastId: box.last_msg_id };
}

function lossesView({ counts }) {
  const item = ([kind, number]) =>
    h("li", number === FORBIDDEN ? `its ${kind}s, which you may not count` : plural(number, kind));
  const items = Object.entries(counts).filter(([, number]) => number);
  if (!items.length) return [h("p", "The mailbox is empty.")];
  return [h("p", "This is removed with it, and cannot be recovered:"), h("ul", items.map(item))];
}

function hasGrown({ counts: shown, lastId: shownId }, { counts, lastId }) {
  const hasNewerMessage = lastId > shownId && counts.message > 0;
  if (hasNewerMessage) return true; // also if as many older ones have gone
  // A task that has finished since is no further loss.
  const tasks = (each) => (each["open task"] ?? 0) + (each["finished task"] ?? 0);
  return Object.entries(counts).some(([kind, number]) => {
    if (number === FORBIDDEN || shown[kind] === FORBIDDEN) return number !== shown[kind];
    return kind === "finished task" ? tasks(counts) > tasks(shown) : number > (shown[kind] ?? 0);
  });
}

/** Ask whether to remove a mailbox. If more is lost by then, the dialog shows that, and asks again. */
export function askToRemove(address) {
  const view = h("div", h("p", "Counting…"));
  let shown = { counts: {} };
  const show = (losses) => view.replaceChildren(...lossesView((shown = losses)));
  const counting = lossesOf(address).then(show, (failure) =>
    view.replaceChildren(h("p.problem", failure.message)),
  );
  ask(TITLE, view, [], TITLE, async () => {
    const confirmed = shown;
    await counting;
    const losses = await lossesOf(address);
    if (hasGrown(confirmed, losses)) {
      show(losses);
      throw new Error("Nothing was removed, because the mailbox has new contents. Confirm again.");
    }
    await client.request(`MAILBOX.REMOVE.${address}`);
    location.hash = "#/mailboxes";
  });
}
