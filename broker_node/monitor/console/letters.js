// What the console does with many messages: it deletes them, returns dead letters, and releases messages from a quarantine.
import { forEach, Outcome } from "./selection.js";
import { client } from "./session.js";
import { plural } from "./ui.js";

const DEAD = "mq9-dead-letter-";
export const REDRIVE_GROUP = "mq9-redrive"; // the same as in `mq9 dlq redrive`
const BATCH = 100;

export const sourceOf = (message) => message.headers[`${DEAD}from`]; // of a dead letter, or of a message in a quarantine
export const isHeld = (message) => message.headers[`${DEAD}reason`] === "policy"; // it waits for a review
export const isDead = (message) => Boolean(sourceOf(message)) && !isHeld(message);

/** Why a message is not in the mailbox to which it was sent. */
export function reasonOf(message) {
  const {
    [`${DEAD}error`]: error,
    [`${DEAD}reason`]: reason,
    [`${DEAD}deliveries`]: deliveries,
  } = message.headers;
  if (isHeld(message))
    return `${error} found in a message of ${message.headers[`${DEAD}sender`] || "a client"} to ${sourceOf(message)}`;
  const otherwise =
    reason === "dead"
      ? "rejected by an agent"
      : `delivered ${plural(Number(deliveries), "time")}, and never acknowledged`;
  return `${sourceOf(message)}: ${error || otherwise}`;
}

/** One page of messages, which can be empty. `next` is the first id of the following one. */
async function readPage(address, from_id, limit) {
  const fields = { from_id, limit, paged: true, encoding: "base64" };
  const page = await client.request(`MSG.QUERY.${address}`, fields);
  const hasCursors = "last_msg_id" in page; // A leader of release 0.8 has none.
  if (!hasCursors && page.messages.length) page.next = page.messages.at(-1).msg_id + 1;
  return page;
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

/** The messages up to the id `last` that are `wanted` and stored now, page by page. */
export async function* allOf(address, last, wanted = () => true) {
  for (let from = 1, end = last; from && from <= end; ) {
    const page = await readPage(address, from, BATCH);
    end = Math.min(end, page.last_msg_id ?? end);
    yield page.messages.filter((each) => each.msg_id <= end && wanted(each));
    from = page.next;
  }
}

async function forAll(lists, action) {
  const outcome = new Outcome();
  for await (const messages of lists)
    await forEach(messages, (each) => outcome.add(() => action(each)));
  return outcome;
}

async function remove(address, { msg_id: id }) {
  try {
    await client.request(`MSG.DELETE.${address}.${id}`);
  } catch (failure) {
    if (failure.code !== "MESSAGE_NOT_FOUND") throw failure; // else, somebody has deleted it before
  }
}

const NOT_RETURNED =
  /^mq9-(dead-letter-.*|priority|tags|msg-id|key|delay|context|attempt-timeout|rate-limit)$/i;
const isNew = (letter) => ["policy", "refused"].includes(letter.headers[`${DEAD}reason`]); // it has never arrived
const headerOf = (letter, name) =>
  Object.entries(letter.headers).find(([each]) => each.toLowerCase() === name)?.[1];

/** The headers with which a message goes back, as in mq9/cli/mailboxes/redrive.py. With the same id, a repeated request stores it once. */
function headersOf(address, letter) {
  const headers = Object.fromEntries(
    Object.entries(letter.headers).filter(([name]) => !NOT_RETURNED.test(name)),
  );
  headers["mq9-priority"] = letter.priority;
  headers["mq9-msg-id"] =
    `returned-${address.split("~")[0].slice(-60)}-${letter.msg_id}-${letter.create_time_ms}`;
  if (letter.tags?.length) headers["mq9-tags"] = letter.tags.join(",");
  if (letter.headers[`${DEAD}task`]) headers["mq9-task"] = "new";
  if (letter.headers[`${DEAD}attempt-timeout`])
    headers["mq9-attempt-timeout"] = letter.headers[`${DEAD}attempt-timeout`];
  if (headerOf(letter, "mq9-context")) headers["mq9-context"] = "{}";
  const waited = isHeld(letter) ? 0 : Math.max(Date.now() - letter.create_time_ms, 0) / 1000;
  const delay = Number(headerOf(letter, "mq9-delay")) - waited;
  if (isNew(letter) && delay > 0) headers["mq9-delay"] = delay.toFixed(3);
  return headers;
}

/** The key of a message that goes back, unless it could replace a newer message. `returned` has the letters with their keys. */
async function freeKey(address, letter, returned) {
  const key = headerOf(letter, "mq9-key");
  if (!key) return {};
  if (isNew(letter)) return { "mq9-key": key };
  const source = [sourceOf(letter), ...address.split("~").slice(1)].join("~");
  const found = await client
    .request(`MSG.QUERY.${source}`, { key, encoding: "base64" })
    .catch(() => null);
  const place = `${source} ${key}`;
  const earlier = returned.get(place);
  if (
    earlier?.msg_id > letter.msg_id ||
    !found?.messages.every((each) => each.payload === earlier?.payload)
  )
    return {};
  returned.set(place, letter);
  return { "mq9-key": key };
}

const NOT_RESUMABLE = ["TASK_NOT_FOUND", "TASK_EVICTED", "TASK_ENDED", "INVALID_REQUEST"];

/** Resume the task of a letter. False: the letter must be sent. As a new task, a clean-up would repeat what it has to undo. */
async function resume(address, letter, allowsNew) {
  const task = letter.headers[`${DEAD}task`];
  if (!task) return false;
  try {
    await client.request(`TASK.RETRY.${sourceOf(letter)}.${task}`);
    return true;
  } catch (failure) {
    if (["TASK_CHANGED", "TASK_ENDED"].includes(failure.code)) {
      const [found] = await read(address, letter.msg_id, 1);
      if (found?.msg_id !== letter.msg_id) return true; // its parent, or another user, has just resumed it
    }
    if (!NOT_RESUMABLE.includes(failure.code) || headerOf(letter, "mq9-cleanup")) throw failure;
    if (allowsNew) return false;
    throw new Error(`the task cannot be resumed: ${failure.message}`);
  }
}

// Each of the next functions gets lists of messages, and returns an Outcome.

export const removeAll = (address, lists) => forAll(lists, (each) => remove(address, each));

/**
 * Send dead letters to their mailboxes, or release messages from a quarantine. Each is sent with its acknowledgement, as in
 * `mq9 dlq redrive`. Only then does it keep its file and its context, and the broker rejects a user who may not release it.
 */
export async function returnAll(address, lists, { allow_new: allowsNew } = {}) {
  const returned = new Map();
  const wanted = new Set();
  for await (const messages of lists) for (const each of messages) wanted.add(each.msg_id);
  const outcome = new Outcome();
  const staying = []; // the group gets them again later
  const ack = (fields) =>
    client.request(`MSG.ACK.${address}`, { group_name: REDRIVE_GROUP, ...fields });
  const sendBack = async (message) => {
    if (await resume(address, message, allowsNew)) return;
    const { msg_id, fence, payload, payload_encoding: encoding } = message;
    const headers = {
      ...headersOf(address, message),
      ...(await freeKey(address, message, returned)),
    };
    const sends = [{ to: sourceOf(message), headers, payload, encoding }];
    await ack({ msg_id, fence, sends, allow_new: Boolean(allowsNew) });
  };
  const release = async (message) => {
    await sendBack(message).catch((failure) => {
      staying.push(message);
      throw failure;
    });
    await remove(address, message);
  };
  const config = { num_msgs: BATCH, max_wait_ms: 0, hold: true, fence: true };
  try {
    while (wanted.size) {
      const { messages } = await client.request(`MSG.FETCH.${address}`, {
        group_name: REDRIVE_GROUP,
        deliver: "earliest",
        encoding: "base64",
        config,
      });
      if (!messages.length) break;
      await forEach(messages, (each) =>
        wanted.delete(each.msg_id) ? outcome.add(() => release(each)) : staying.push(each),
      );
    }
  } finally {
    for (const [fence, messages] of Map.groupBy(staying, (each) => each.fence))
      await ack({ msg_ids: messages.map((each) => each.msg_id), fence, outcome: "release" });
  }
  if (wanted.size)
    outcome.fail("somebody else has returned or deleted it, or is doing so", wanted.size);
  return outcome;
}
