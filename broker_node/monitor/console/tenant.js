// What the console shows to the user of a tenant. The monitoring pages are about all tenants, so commands replace them.
import { isAsking } from "./questions.js";
import { client, collect, findMailboxes, unless } from "./session.js";

const MAILBOXES_MAX = 1000;
const TASKS_MAX = 1000; // of each kind
const STUCK = [
  "paused",
  "delivery_paused",
  "missing_grant",
  "webhook_failing",
  "retry",
  "no_worker",
  "agent_gone",
  "old_worker",
  "key_in_use",
]; // as in the broker
const STUCK_MS = 3000;

const sum = (items, value) => items.reduce((total, each) => total + value(each), 0);

/** The mailboxes of the tenant. A user without the grant for all of them gets the public ones. */
export const ownMailboxes = async () =>
  (await findMailboxes({}, MAILBOXES_MAX + 1)) ??
  (await collect("MAILBOX.LS", {}, "mailboxes", MAILBOXES_MAX + 1).catch(unless("FORBIDDEN"))) ??
  [];

/** Whether `ownMailboxes` has stopped before the end. */
export const isCutList = (mailboxes) => mailboxes.length > MAILBOXES_MAX;

const ownTasks = async (state) =>
  (await collect("TASK.FIND", { state, why: true }, "tasks", TASKS_MAX + 1).catch(
    unless("FORBIDDEN"),
  )) ?? [];

const listed = (mailboxes) => ({ total: sum(mailboxes, (each) => each.count), mailboxes });

function byMailbox(tasks) {
  const lists = [...Map.groupBy(tasks, (each) => each.mail_address)];
  return listed(
    lists.map(([address, all]) => ({
      mail_address: address,
      count: all.length,
      code: all[0].waiting?.kept_error ? "kept_error" : all[0].waiting?.code,
    })),
  );
}

/** The fields of /backlogz that the overview reads, for the tenant alone. */
export async function ownState() {
  const [mailboxes, open, failed] = await Promise.all([
    ownMailboxes(),
    ownTasks("open"),
    ownTasks("failed"),
  ]);
  const targets = new Set(mailboxes.map((each) => each.dead_letter));
  const hasLetters = (each) => targets.has(each.mail_address) || each.desc === "dead letters";
  const counted = (list) =>
    listed(list.filter((each) => each.messages).map((each) => ({ ...each, count: each.messages })));
  const stuck = byMailbox(
    open.filter(
      ({ waiting, updated_ms: updatedMs }) =>
        waiting?.kept_error || (STUCK.includes(waiting?.code) && Date.now() - updatedMs > STUCK_MS),
    ),
  );
  const isStuck = (box) => stuck.mailboxes.some((each) => each.mail_address === box.mail_address);
  const groups = mailboxes.flatMap((box) =>
    box.groups.map(({ name, lag, unacked }) => ({
      mail_address: box.mail_address,
      group: name,
      lag,
      unacked,
    })),
  );
  return {
    tenant: client.tenant,
    now_ms: Date.now(),
    isCut: isCutList(mailboxes) || Math.max(open.length, failed.length) > TASKS_MAX,
    ready: sum(groups, (each) => Math.max(0, each.lag - each.unacked)),
    leased: sum(groups, (each) => each.unacked),
    tasks: open.length,
    groups: groups.filter((each) => each.lag),
    questions: byMailbox(open.filter(isAsking)),
    failed: byMailbox(failed),
    stuck,
    dead_letters: counted(mailboxes.filter(hasLetters)),
    unread: counted(
      mailboxes.filter((each) => !each.groups.length && !hasLetters(each) && !isStuck(each)),
    ),
  };
}
