/** Reads and appends the entries of a session. Large ones are objects, and those of a sealed task are sealed for this agent. */

import { TaskFailed } from "../../errors.js";
import { hasCode } from "../../failures.js";
import { missingKeyIn } from "../../missing-keys.js";
import { newHead, newId } from "../../sealing.js";
import { INLINE_BYTES_MAX } from "../../step-store.js";
import type { TaskLink } from "../../task-link.js";
import { encodeJson } from "../../values.js";
import type { Fields } from "../../wire.js";
import type { Entry } from "./turns.js";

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
    return this.#read(enter).catch((failure) =>
      hasCode(failure, "UNKNOWN_COMMAND") ? undefined : throwFinal(failure),
    );
  }

  async #read(enter: boolean): Promise<StoredConversation | undefined> {
    const entries = [];
    for (let after = 0; ; ) {
      const reply = await this.link.command("TASK.HISTORY", { after, enter });
      const { session, waits, summary, next } = reply;
      if (reply.unsupported) return undefined;
      for (const { id, value, object } of reply.entries ?? []) {
        const entry = await this.#opened(
          object ? await this.link.downloadJson(value) : value,
          session,
        );
        if (entry?.form === this.form) entries.push({ ...(entry as Entry), id });
      }
      if (!next) return { session, waits, entries, summary: this.link.seal ? undefined : summary };
      after = next;
    }
  }

  /** Undefined: it belongs to another caller. */
  async #opened(stored: Fields, session: string): Promise<Fields | undefined> {
    const { seal, client } = this.link;
    if (!seal) return stored;
    const { value, head } = await client.sealer.openValue(stored, "history", {
      ...seal,
      id: "",
      agent: client.sealer.ownName,
    });
    const entry = value as Fields;
    return head.caller === seal.agent && entry.session === session ? entry : undefined;
  }

  /** Returns once the entry is durable. */
  async append(session: string, entry: Entry, ifBusy?: string): Promise<void> {
    const { seal, client } = this.link;
    let append: object = { form: this.form, ...entry };
    if (seal) {
      const head = { ...newHead("history", seal.address, newId(), seal.id), caller: seal.agent };
      append = await client.sealer.sealValue(
        client.sealer.ownName,
        head,
        encodeJson({ ...append, session }, "history"),
      );
    }
    const json = new TextEncoder().encode(encodeJson(append, "history"));
    let headers: Record<string, string> | undefined;
    if (json.length > Math.min(INLINE_BYTES_MAX, client.objects.payloadMax() / 2)) {
      [append, headers] = await this.link.uploadJson(json).catch(throwFinal);
    }
    await this.link
      .command("TASK.HISTORY", { append, if_busy: ifBusy }, { headers, msgId: client.nextId() })
      .catch(throwFinal);
  }
}

function throwFinal(failure: unknown): never {
  if (missingKeyIn(failure)) throw failure; // the task waits for a worker with the key
  if (!FINAL_CODES.some((code) => hasCode(failure, code))) throw failure;
  throw new TaskFailed(`the agent cannot use its conversation: ${Object(failure).text}`);
}
