// Returns dead letters, and releases messages from a quarantine, like mq9/cli/mailboxes/redrive.py.
import {
  DEAD,
  isHeld,
  noEffect,
  originOf,
  outcomesOf,
  REDRIVE_GROUP,
  sourceOf,
} from "./letters.js";
import { forEach, Outcome } from "./selection.js";
import { client, unless } from "./session.js";

const BATCH = 100;
const LEASE_WAIT_MS = 13_000; // the leases of a redrive that has crashed last 10 seconds
const RETRY_MS = 1000;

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
  const source = originOf(address, letter);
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
async function resume(letter, allowsNew) {
  const task = letter.headers[`${DEAD}task`];
  if (!task) return false;
  try {
    await client.request(`TASK.RETRY.${sourceOf(letter)}.${task}`);
    return true;
  } catch (failure) {
    if (!NOT_RESUMABLE.includes(failure.code) || headerOf(letter, "mq9-cleanup")) throw failure;
    if (allowsNew) return false;
    throw new Error(`the task cannot be resumed: ${failure.message}`);
  }
}

/**
 * Each letter is sent with its acknowledgement. Only then does it keep its file and its context,
 * and reach only the group that gave it up, and the broker rejects a user who may not release it.
 */
class Redrive {
  #address;
  #pending;
  #options;
  #keyed = new Map(); // see `freeKey`
  #outcome = new Outcome();

  constructor(address, pending, options) {
    this.#address = address;
    this.#pending = pending;
    this.#options = options;
  }

  async run() {
    const wanted = new Set(this.#pending);
    const end = Date.now() + LEASE_WAIT_MS;
    for (;;) {
      await this.#returnAvailable(wanted);
      await this.#settleOthers(wanted);
      if (!wanted.size || Date.now() > end) break;
      await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
    }
    if (wanted.size) this.#outcome.fail("another redrive is working on it", wanted.size);
    return this.#outcome;
  }

  /** Return the letters that the group can get, and remove their ids from `wanted`. */
  async #returnAvailable(wanted) {
    const staying = []; // They stay leased to the end, so that FETCH continues after them.
    const handle = async (letter) => {
      const isWanted = wanted.delete(letter.msg_id);
      if (isWanted) await this.#outcome.add(() => this.#return(letter));
      if (!isWanted || this.#pending.has(letter.msg_id)) staying.push(letter);
    };
    const fields = {
      group_name: REDRIVE_GROUP,
      deliver: "earliest",
      encoding: "base64",
      config: { num_msgs: BATCH, max_wait_ms: 0, hold: true, fence: true },
    };
    try {
      while (wanted.size) {
        const { messages } = await client.request(`MSG.FETCH.${this.#address}`, fields);
        if (!messages.length) break;
        await forEach(messages, handle);
      }
    } finally {
      for (const [fence, letters] of Map.groupBy(staying, (each) => each.fence))
        await this.#giveBack(fence, letters);
    }
  }

  /** Of the letters that the group has not got, only those that another redrive holds stay `wanted`. */
  async #settleOthers(wanted) {
    for (const each of await outcomesOf(this.#address, [...wanted])) {
      if (each.stored && !each.action) continue;
      wanted.delete(each.msg_id);
      this.#pending.delete(each.msg_id);
      // A stored one has gone back, and its redrive has ended before it could delete the letter.
      if (each.stored) await this.#outcome.add(() => this.#remove(each.msg_id));
      else this.#outcome.fail(noEffect(each));
    }
  }

  async #return(letter) {
    try {
      if (!(await resume(letter, this.#options.allow_new))) await this.#send(letter);
    } catch (failure) {
      const [outcome] = await outcomesOf(this.#address, [letter.msg_id]);
      if (outcome.stored) throw failure;
      this.#pending.delete(letter.msg_id);
      throw new Error(noEffect(outcome));
    }
    this.#pending.delete(letter.msg_id);
    // The letter has returned even if this fails, and the next redrive then deletes it.
    await this.#remove(letter.msg_id).catch(() => {});
  }

  async #send(letter) {
    const { msg_id, fence, payload, payload_encoding: encoding } = letter;
    const headers = {
      ...headersOf(this.#address, letter),
      ...(await freeKey(this.#address, letter, this.#keyed)),
    };
    await this.#ack({
      msg_id,
      fence,
      sends: [{ to: sourceOf(letter), headers, payload, encoding }],
      allow_new: Boolean(this.#options.allow_new),
      fallback_group: this.#options.fallback_group || null,
    });
  }

  /** Delete a letter that has returned, unless the broker has done so. */
  #remove(id) {
    return client
      .request(`MSG.DELETE.${this.#address}.${id}`, { returned: true })
      .catch(unless("MESSAGE_NOT_FOUND"));
  }

  /** End the lease of these letters. One that has been deleted makes the broker refuse all. */
  async #giveBack(fence, letters) {
    const reply = await this.#ack({
      msg_ids: letters.map((each) => each.msg_id),
      fence,
      outcome: "release",
    }).catch(unless("DELIVERY_LOST"));
    if (!reply && letters.length > 1) await forEach(letters, (each) => this.#giveBack(fence, [each]));
  }

  #ack(fields) {
    return client.request(`MSG.ACK.${this.#address}`, { group_name: REDRIVE_GROUP, ...fields });
  }
}

/** Return or release the messages with these ids, like `removeAll` deletes them. */
export const returnAll = (address, pending, options) => new Redrive(address, pending, options).run();
