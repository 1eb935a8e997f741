// Reads, counts and deletes stored messages, and describes dead letters and quarantined messages.
import { forEach, Outcome } from "./selection.js";
import { client } from "./session.js";
import { plural } from "./ui.js";

export const DEAD = "mq9-dead-letter-";
export const REDRIVE_GROUP = "mq9-redrive"; // the same as in `mq9 dlq redrive`
const BATCH = 1000; // the most that a request takes

export const sourceOf = (message) => message.headers[`${DEAD}from`]; // of a dead letter, or of a message in a quarantine
export const isHeld = (message) => message.headers[`${DEAD}reason`] === "policy"; // it waits for a review
export const isDead = (message) => Boolean(sourceOf(message)) && !isHeld(message);

/** The task of a dead letter or of a quarantined message, if it has one. */
export const taskOf = ({ headers }) => headers[`${DEAD}task`] ?? headers["mq9-of-task"];

/** The complete address of a letter's source, which has the owner token of the letter's mailbox. */
export const originOf = (address, letter) =>
  [sourceOf(letter), ...address.split("~").slice(1)].join("~");

/** Why a message is not in the mailbox to which it was sent. */
export function reasonOf(message) {
  const {
    [`${DEAD}error`]: error,
    [`${DEAD}reason`]: reason,
    [`${DEAD}deliveries`]: deliveries,
    [`${DEAD}group`]: group,
  } = message.headers;
  if (isHeld(message))
    return `${error} found in a message of ${message.headers[`${DEAD}sender`] || "a client"} to ${sourceOf(message)}`;
  const otherwise =
    reason === "dead"
      ? "rejected by an agent"
      : `delivered ${plural(Number(deliveries), "time")}, and never acknowledged`;
  const who = group ? ` (group ${decodeURIComponent(group)})` : "";
  return `${sourceOf(message)}: ${error || otherwise}${who}`;
}

/** One page of messages, which can be empty. `next` is the first id of the following one. */
function readPage(address, from_id, limit) {
  const fields = { from_id, limit, paged: true, encoding: "base64" };
  return client.request(`MSG.QUERY.${address}`, fields);
}

/** `limit` messages from an id on, or all if there are fewer. */
export async function read(address, first, limit) {
  const messages = [];
  for (let from = first; from && messages.length < limit; ) {
    const page = await readPage(address, from, limit - messages.length);
    messages.push(...page.messages);
    from = page.next;
  }
  return messages;
}

/** The id of the latest message, for a user who may not describe the mailbox. */
export const lastIdOf = async (address) => (await readPage(address, 1, 1)).last_msg_id;

/** The ids of the stored messages that are `wanted`, up to the id `last`. */
export async function idsOf(address, last, wanted) {
  const ids = new Set();
  for (let from = 1; from && from <= last; ) {
    const page = await readPage(address, from, BATCH);
    for (const each of page.messages) if (each.msg_id <= last && wanted(each)) ids.add(each.msg_id);
    from = page.next;
  }
  return ids;
}

/** What has become of these letters: `{msg_id, stored, action, text}` for each. */
export async function outcomesOf(address, ids) {
  // A leader of release 0.11 ignores `outcomes_of`, and can only show whether a letter exists.
  const lookUp = async (id) => ({
    msg_id: id,
    stored: (await read(address, id, 1))[0]?.msg_id === id,
  });
  const outcomes = [];
  for (let at = 0; at < ids.length; at += BATCH) {
    const batch = ids.slice(at, at + BATCH);
    const reply = await client.request(`MSG.QUERY.${address}`, { outcomes_of: batch, limit: 1 });
    outcomes.push(...(reply.outcomes ?? (await forEach(batch, lookUp))));
  }
  return outcomes;
}

/** Why an action has done nothing to a message that is gone. */
export const noEffect = ({ text }) => `${text ?? "it was already removed"}, so this had no effect`;

/**
 * Delete the messages with these ids, and return an Outcome. Only those that a second attempt
 * could delete stay in the set `pending`.
 */
export async function removeAll(address, pending) {
  const outcome = new Outcome();
  const gone = [];
  await forEach([...pending], async (id) => {
    try {
      await client.request(`MSG.DELETE.${address}.${id}`);
      outcome.done++;
    } catch (failure) {
      if (failure.code !== "MESSAGE_NOT_FOUND") return outcome.fail(failure.message);
      gone.push(id);
    }
    pending.delete(id);
  });
  for (const each of await outcomesOf(address, gone)) outcome.fail(noEffect(each));
  return outcome;
}
