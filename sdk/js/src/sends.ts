/**
 * The messages that a function sends with `task.send`. Each leaves in the commit of something else, so it arrives exactly once.
 *
 *     the function has called `send`    the message leaves with
 *     inside a step                     the row of this step
 *     elsewhere                         the result, the next snapshot, or the next question
 *     elsewhere, in a durable run       the same, or the next wait. It gets a row, because the next run calls `send` again
 */

import { concatBytes, utf8ToBytes } from "@noble/hashes/utils.js";
import { type Call, newRow, type Row } from "./history.js";
import { type Address, Capability, type Payload } from "./message.js";
import { capabilityHeaders, recipientName, selectionOf } from "./routing.js";
import type { Run } from "./run.js";
import { checkSealOptions, newHead, newId } from "./sealing.js";
import type { TaskLink } from "./task-link.js";
import { encodeMessage, type SendItem, type SendOptions, sendHeaders, sendItem } from "./wire.js";

/** The field `sends` of a request. Messages that need a seal or an address are promises. */
export type SendItems = (SendItem | Promise<SendItem>)[];

/** An element of `sends`, with what it is made from. */
export interface Send {
  item: SendItem | Promise<SendItem>;
  /** The name of its row. */
  to: string;
  /** The input for the key of its row. A hash would let the broker guess a sealed payload. */
  input: Uint8Array | "";
  /** From `unsent`. */
  row?: Row;
}

/** Throws the errors that need no broker. */
export function newSend(link: TaskLink, to: Address | Capability, payload: Payload, options: SendOptions): Send {
  checkSealOptions(options, "sealFor");
  const { names, sealer } = link.client;
  const { sealFor, session = "", msgId } = options;
  const [raw, headers] = encodeMessage(payload, { ...sendHeaders(options), ...capabilityHeaders(to, options) });
  const isSealed = sealFor !== undefined && sealFor !== null;
  const mailAddress = to instanceof Capability ? "" : String(to);
  const build = (data: Uint8Array) => {
    const address = names.known(mailAddress);
    if (session) headers["mq9-session"] = names.known(String(session));
    if (!isSealed) return sendItem(address, [data, headers]);
    return sealer
      .sealMessage(sealFor, newHead("message", address, newId(msgId)), [data, headers])
      .then((sealed) => sendItem(address, sealed));
  };
  let item = build(raw); // mistakes of the program throw at once
  const unknown = [mailAddress, session].map(String).filter((text) => names.isUnknown(text));
  if (unknown.length) {
    const lookups = unknown.map((text) => link.repeat(() => names.lookUp(text, {})));
    item = Promise.all([new Uint8Array(raw), item, ...lookups]).then(([copy]) => build(copy));
  }
  if (item instanceof Promise) {
    item.catch(() => {}); // the request that contains the message reports the error
    link.hasLateSends = true;
  }
  const selection = selectionOf(to);
  const input = selection ? concatBytes(utf8ToBytes(selection), raw) : raw;
  return { item, to: recipientName(to), input: isSealed ? "" : input };
}

export function sendItems(sends: Send[]): SendItems | undefined {
  return sends.length ? sends.map(({ item }) => item) : undefined;
}

/** The messages that no earlier run has sent, each with its new row. Equal payloads find their rows first. */
export function unsent({ history }: Run, sends: Send[]): Send[] {
  const calls = new Map<Send, Call>();
  for (const send of sends) {
    if (send.row) continue;
    const call = history.callWithPlace("send", send.to, send.input);
    send.row = history.takeEqual("send", call);
    if (!send.row) calls.set(send, call);
  }
  for (const [send, call] of calls) send.row = history.take("send", call) ?? newRow("send", call);
  return sends.filter(({ row }) => row?.isOwn);
}
