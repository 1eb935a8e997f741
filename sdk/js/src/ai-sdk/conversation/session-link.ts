/** Reads and appends the entries of a session. Large ones are objects, and those of a sealed task are sealed for this agent. */

import { TaskFailed } from "../../errors.js";
import { hasCode } from "../../failures.js";
import { missingKeyIn } from "../../missing-keys.js";
import { type Head, newHead, newId } from "../../sealing.js";
import { INLINE_BYTES_MAX } from "../../step-store.js";
import type { TaskLink } from "../../task-link.js";
import { encodeJson } from "../../values.js";
import type { Fields } from "../../wire.js";
import type { Entry } from "./turns.js";

const DROPS_PER_REQUEST = 100;
const FINAL_CODES = ["FORBIDDEN", "POLICY_VIOLATION", "PAYLOAD_TOO_LARGE", "NOT_SEALED"];

/** @internal */
export interface StoredConversation {
  /** Absent if the task has no conversation. */
  session?: string;
  entries: (Entry & { id: number })[];
  summary?: string;
  /** An earlier turn is open, so nothing was read. */
  waits?: boolean;
}

/** An opened entry. `task` is its turn. */
interface SealedEntry {
  id: number;
  /** The position in the conversation: the id of the entry, or of its original. */
  place: number;
  task: string;
  content: Fields;
  head: Head;
  isOutdated: boolean;
}

/** The entries that neither a copy nor a newer thread state replaces, in their order. */
function current(entries: SealedEntry[]): SealedEntry[] {
  const inOrder = (a: SealedEntry, b: SealedEntry) => a.place - b.place || a.id - b.id;
  const latest = new Map<string | number, SealedEntry>();
  for (const entry of [...entries].sort(inOrder)) {
    const { content, head, place } = entry;
    const owner = JSON.stringify([head.caller, content.form, content.agent]);
    latest.set("state" in content ? owner : place, entry);
  }
  return [...latest.values()].sort(inOrder);
}

/** `form` names the agent and the format of its items. @internal */
export class SessionLink {
  constructor(
    private readonly link: TaskLink,
    private readonly form: string,
  ) {}

  /**
   * Read the conversation; with `enter`, only if all earlier turns have ended. Undefined: the
   * broker cannot store this conversation.
   */
  read(enter: boolean): Promise<StoredConversation | undefined> {
    return this.#read(enter).catch(throwFinal);
  }

  async #read(enter: boolean): Promise<StoredConversation | undefined> {
    const stored = await this.#readPages(enter);
    if (!stored) return undefined;
    const { session, waits, summary } = stored;
    const { seal, client } = this.link;
    let entries = stored.entries.map(({ id, value }: Fields) => ({ ...value, id }));
    if (seal) {
      const sealed = await this.#opened(stored);
      entries = current(sealed)
        .filter(({ head }) => head.caller === seal.agent)
        .map(({ content, place }) => ({ ...content, id: place }));
      await this.#sealAnew(sealed).catch((failure) => {
        if (this.link.stoppedBy) throw failure;
        // The old entries still serve, for example in a full session.
        client.logger.warn(`the conversation still needs an old key: ${failure}`);
      });
    }
    entries = entries.filter(({ form }: Fields) => form === this.form);
    return { session, waits, entries, summary: seal ? undefined : summary };
  }

  /** The last reply, with the entries of all pages and the values of their objects. */
  async #readPages(enter: boolean): Promise<Fields | undefined> {
    const entries = [];
    for (let after = 0; ;) {
      const reply = await this.link.command("TASK.HISTORY", { after, enter });
      if (reply.unsupported) return undefined;
      for (const entry of reply.entries ?? []) {
        if (entry.object) entry.value = await this.link.downloadJson(entry.value);
        entries.push(entry);
      }
      if (!reply.next) return { ...reply, entries };
      after = reply.next;
    }
  }

  /** The sealed entries of all callers. */
  async #opened({ entries = [], session }: Fields = {}): Promise<SealedEntry[]> {
    const { sealer } = this.link.client;
    const own = { address: this.link.seal?.address ?? "", id: "", agent: sealer.ownName };
    const found = [];
    for (const { id, task, value } of entries) {
      const opened = await sealer.openValue(value, "history", own);
      const content = opened.value as Fields;
      if (content.session !== session) continue;
      const isOutdated = sealer.isOutdated(opened);
      found.push({ id, place: content.place ?? id, task, content, head: opened.head, isOutdated });
    }
    return found;
  }

  /** Replaces the entries that need an old key: see docs/design/encryption.md#rotation. */
  async #sealAnew(read: SealedEntry[]): Promise<void> {
    let hasCopied = false;
    for (const { content, place, head, task, isOutdated } of current(read)) {
      if (!isOutdated && !hasCopied) continue;
      hasCopied = true;
      // A key marks a thread state. Its usual key could replace a newer state.
      const key = "state" in content ? `copy ${place}` : undefined;
      await this.#store(await this.#sealed({ ...content, place }, head), { key, of_task: task });
    }
    const entries = hasCopied ? await this.#opened(await this.#readPages(false)) : read;
    const kept = new Set(current(entries));
    const replaced = entries.filter((entry) => !kept.has(entry)).map(({ id }) => id);
    while (replaced.length)
      await this.link.command("TASK.HISTORY", { drop: replaced.splice(0, DROPS_PER_REQUEST) });
  }

  /** Returns once the entry is durable. */
  async append(session: string, entry: Entry, ifBusy?: string): Promise<void> {
    const { seal } = this.link;
    let value: object = { form: this.form, ...entry };
    if (seal) {
      const head = { ...newHead("history", seal.address, newId(), seal.id), caller: seal.agent };
      value = await this.#sealed({ ...value, session }, head);
    }
    await this.#store(value, { if_busy: ifBusy });
  }

  #sealed(content: object, head: Head): Promise<object> {
    const { sealer } = this.link.client;
    return sealer.sealValue(sealer.ownName, head, encodeJson(content, "history"));
  }

  async #store(value: object, fields: Fields): Promise<void> {
    const { client } = this.link;
    let append = value;
    const json = new TextEncoder().encode(encodeJson(append, "history"));
    let headers: Record<string, string> | undefined;
    if (json.length > Math.min(INLINE_BYTES_MAX, client.objects.payloadMax() / 2)) {
      [append, headers] = await this.link.uploadJson(json).catch(throwFinal);
    }
    await this.link
      .command("TASK.HISTORY", { append, ...fields }, { headers, msgId: client.nextId() })
      .catch(throwFinal);
  }
}

function throwFinal(failure: unknown): never {
  if (missingKeyIn(failure)) throw failure; // the task waits for a worker with the key
  if (!FINAL_CODES.some((code) => hasCode(failure, code))) throw failure;
  throw new TaskFailed(`the agent cannot use its conversation: ${Object(failure).text}`);
}
