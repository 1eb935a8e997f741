/** Reads the turns of a chat from its session, which has a copy of each prompt, and the events of its task. */

import type { Client } from "../../client.js";
import type { Message } from "../../message.js";
import type { TaskState } from "../../task.js";

/** The tag of a prompt, and the header with its turn. @internal */
export const TURN = "chat-turn";

/** @internal */
export interface StoredTurn {
  id: string;
  prompt: Message;
  task: string;
  state: TaskState;
  updatedMs: number;
  result?: unknown;
}

/** @internal */
export function isOpen({ state }: StoredTurn): boolean {
  return !["completed", "failed", "rejected", "canceled"].includes(state);
}

/** The oldest first. @internal */
export async function readTurns(client: Client, session: string): Promise<StoredTurn[]> {
  const byPrompt = new Map<string, Pick<StoredTurn, "id" | "prompt">>();
  for await (const prompt of client.queryAll(session, { tags: [TURN] })) {
    const { [TURN]: id, "mq9-to": address, "mq9-original-id": msgId } = prompt.headers;
    if (id) byPrompt.set(`${address} ${msgId}`, { id, prompt });
  }
  const byTask = new Map<string, StoredTurn>();
  for await (const message of client.queryAll(session, { tags: ["task"] })) {
    const {
      mail_address: address,
      task,
      msg_id: msgId,
      state,
      time_ms: updatedMs,
      result,
    } = eventIn(message);
    const turn = byTask.get(task) ?? byPrompt.get(`${message.headers["mq9-to"]} ${msgId}`);
    if (turn) byTask.set(task, { ...turn, task: `${address}/${task}`, state, updatedMs, result });
  }
  return [...byTask.values()];
}

/** Other messages can have the same tag. */
function eventIn(message: Message) {
  try {
    return Object(JSON.parse(message.text));
  } catch {
    return {};
  }
}
