/** Finds and signals a task by the `msgId` of its caller. docs/design/tasks.md#search has the rules. */

import type { CommandClient } from "./commands.js";
import { invalidRequest, isError } from "./errors.js";
import type { CallOptions } from "./retry.js";
import { checkSealOptions, newId } from "./sealing.js";
import { signalFields, submitted, type Task } from "./task.js";
import { asciiJson } from "./values.js";
import type { SendOptions } from "./wire.js";

export interface FindOptions extends CallOptions {
  /** The agent for which the task was sealed, as in its `submit`. */
  sealFor?: string;
}

export interface SignalOrSubmitOptions extends SendOptions {
  msgId: string;
  /** The name of the signal. The option `signal` is an AbortSignal, as in all calls. */
  signalName: string;
  /** `true` by default. */
  value?: unknown;
  /** Signals with the same id count once. */
  signalId?: string;
}

/** See `Client.findTask`. */
export async function findTask(
  client: CommandClient,
  address: string,
  msgId: string,
  options: FindOptions,
): Promise<Task> {
  checkMsgId(msgId, "findTask");
  checkSealOptions(options, "sealFor");
  const get = () =>
    client.command("TASK.GET", [address, subjectToken(msgId)], { limit: 0 }, options);
  const { task } = await get().catch(async (failure) => {
    // The owner of the mailbox finds the tasks of all users.
    if (
      !isError(failure, "TASK_NOT_FOUND") ||
      !(await client.openWithKey(client.names.known(address), options))
    )
      throw failure;
    return get();
  });
  return submitted(
    client,
    client.names.known(address),
    { task, sealed_id: newId(msgId) },
    options.sealFor,
  );
}

/** The value of the header `mq9-signal`. */
export async function signalHeader(
  client: CommandClient,
  address: string,
  options: SignalOrSubmitOptions,
): Promise<string> {
  const { msgId, signalName, value, signalId, sealFor } = options;
  checkMsgId(msgId, "signalOrSubmit");
  if (signalName === undefined)
    throw invalidRequest("`signalOrSubmit` needs the option `signalName`");
  if (sealFor && client.names.isUnknown(address)) await client.names.lookUp(address, options);
  const seal = sealFor
    ? { address: client.names.known(address), id: newId(msgId), agent: sealFor }
    : undefined;
  const fields = await signalFields(client, { name: signalName, value }, seal);
  return asciiJson({ ...fields, id: signalId || client.nextId() }, "value");
}

function checkMsgId(msgId: unknown, call: string): void {
  if (typeof msgId !== "string" || !msgId)
    throw invalidRequest(`\`${call}\` needs the \`msgId\` of the task, as a text`);
}

/** A msgId can equal the id of another task, which the broker prefers unless a character is escaped. */
function subjectToken(msgId: string): string {
  const escaped = (byte: number) => `%${byte.toString(16).toUpperCase().padStart(2, "0")}`;
  return msgId.replace(/[^\w-]+|^\w(?=\w{25}$)/g, (text) =>
    Array.from(new TextEncoder().encode(text), escaped).join(""),
  );
}
