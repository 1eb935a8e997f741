/** The subtasks of one run. The broker knows each by a *key*, so the same call in a later run finds the same subtask. */

import { sha256 } from "@noble/hashes/sha2.js";
import { bytesToHex } from "@noble/hashes/utils.js";
import { Parcel } from "./attachments.js";
import type { CommandClient } from "./commands.js";
import { invalidRequest, TaskFailed } from "./errors.js";
import { type Payload, publicAddress } from "./message.js";
import { newHead, newId } from "./sealing.js";
import { submitted, type Task } from "./task.js";
import { type Encoded, encodeMessage, type Fields, type SendOptions, sendHeaders, sendItem } from "./wire.js";

/** What subtasks need of their run. */
interface Parent {
  id: string;
  /** Sends a TASK.SUBMIT. */
  submit(fields: Fields, options: SendOptions): Promise<Fields>;
  repeat(request: () => Promise<unknown>): Promise<unknown>;
  /** A subtask for the same mailbox needs the worker of its parent. */
  freeWorker(): void;
}

export class Subtasks {
  readonly #keys = new Set<string>(); // with their addresses
  readonly #waits = new Set<AbortController>(); // one for each call: Node.js warns if a signal has more than ten listeners
  #endedBy?: Error;

  constructor(
    private readonly client: CommandClient,
    private readonly parent: Parent,
  ) {}

  async submit(to: string, payload: Payload, options: SendOptions): Promise<Task> {
    const { client, parent } = this;
    const { msgId, sealFor } = options;
    if (!parent.id) throw new TaskFailed("there can be no subtask, because the message was not sent with `submit`");
    if (sealFor && !msgId)
      throw invalidRequest("a subtask with `sealFor` needs a `msgId`: a hash would tell the broker about its content");
    const parcel = new Parcel(payload instanceof Blob ? await payload.arrayBuffer() : payload, "payload");
    const stored = await client.storeFiles(to, parcel, options, parent.repeat);
    const [raw, headers] = encodeMessage(stored.value, { ...sendHeaders({ ...options, msgId: undefined }), ...stored.headers });
    const hash = bytesToHex(sha256(stored.identity ?? raw)).slice(0, 32);
    return client.names.use(to, options, (address) =>
      client.withSession(headers, options, () => this.#send(address, [raw, { ...headers }], hash, options)),
    );
  }

  async #send(address: string, message: Encoded, hash: string, options: SendOptions): Promise<Task> {
    const { client, parent } = this;
    const { msgId, sealFor, timeoutMs, signal } = options;
    let number = 1;
    while (this.#keys.has(`${address} ${hash}.${number}`)) number += 1;
    const key = msgId || `${hash}.${number}`;
    this.#keys.add(`${address} ${key}`);
    try {
      const isOwn = parent.id.slice(0, parent.id.lastIndexOf("/")) === publicAddress(address);
      if (isOwn && !options.priority) message[1]["mq9-priority"] ??= "urgent"; // begun work ends before new work begins
      const head = newHead("message", address, newId(`${parent.id}/${key}`));
      const sends = [sendItem(address, sealFor ? await client.sealer.sealMessage(sealFor, head, message) : message)];
      const reply = await parent.submit({ key, sends }, { timeoutMs, signal });
      if (isOwn) parent.freeWorker();
      return submitted(client, address, { ...reply, sealed_id: head.id }, sealFor);
    } catch (failure) {
      this.#keys.delete(`${address} ${key}`);
      throw failure;
    }
  }

  /** The result of a subtask. Its state must not become that of the parent: `rejected` would move the parent to another agent. */
  async result(task: Task, to: string, signal?: AbortSignal): Promise<unknown> {
    if (this.#endedBy) throw this.#endedBy;
    const wait = new AbortController();
    this.#waits.add(wait);
    try {
      return await task.result({ signal: signal ? AbortSignal.any([signal, wait.signal]) : wait.signal });
    } catch (failure) {
      if (!(failure instanceof TaskFailed)) throw failure;
      throw new TaskFailed(`subtask of ${publicAddress(to)} is ${failure.state}: ${failure.reason}`);
    } finally {
      this.#waits.delete(wait);
    }
  }

  /** The run needs no more results. */
  end(reason: Error): void {
    this.#endedBy ??= reason;
    for (const wait of this.#waits) wait.abort(reason);
  }
}
