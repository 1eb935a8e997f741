/** Reads stored messages with QUERY, page after page. */

import type { CommandClient, QueryOptions } from "./commands.js";
import type { Address, Message } from "./message.js";
import { type Fields, listedTags, messageFrom, replyFields } from "./wire.js";

const LIMIT_DEFAULT = 100;
/** The messages of one reply. @internal */
export const MESSAGES_MAX = 1000;

/** The reply to a QUERY. @internal */
export interface MessagePage {
  messages: Message[];
  /** The first id of the next page; absent at the end of the mailbox. */
  next?: number;
  /** The newest id of the mailbox; only for a `paged` request. */
  lastMsgId?: number;
  /** The `end_id` of the request, or a later id if a key would be missing. */
  endId?: number;
}

/** @internal */
export function messagePage(data: Uint8Array): MessagePage {
  const reply = replyFields(data, JSON.parse);
  const messages = (reply.messages ?? []).map((item: Fields) => messageFrom(item));
  return { messages, next: reply.next, lastMsgId: reply.last_msg_id, endId: reply.end_id };
}

/** Read pages until the limit is reached, or the mailbox ends. @internal */
export async function firstMessages(
  client: CommandClient,
  mailAddress: Address,
  options: QueryOptions,
): Promise<Message[]> {
  const limit = options.limit ?? LIMIT_DEFAULT;
  const query = { ...options, tags: listedTags(options.tags) };
  const messages: Message[] = [];
  for (;;) {
    const page = await client.queryPage(mailAddress, query);
    messages.push(...page.messages);
    if (!page.next || messages.length >= limit) return messages;
    query.fromId = page.next;
    query.limit = limit - messages.length;
  }
}

/** The matching messages, up to the one that is the newest at the first request. @internal */
export async function* allMessages(
  client: CommandClient,
  mailAddress: Address,
  options: QueryOptions,
): AsyncGenerator<Message, void, void> {
  const pages = new QueryPages(client, mailAddress, options);
  let endId: number | undefined;
  for (let count = 0; ;) {
    const page = await pages.read(endId);
    endId = page.endId ?? endId ?? page.lastMsgId;
    const lastId = endId ?? Infinity;
    for (const message of page.messages) {
      if (message.msgId > lastId) return;
      yield message;
      if (++count === options.limit) return;
    }
    if (!page.next || page.next > lastId) return;
  }
}

/** The pages of a query. All matching messages before `fromId` have been read. @internal */
export class QueryPages {
  fromId: number;
  readonly #client: CommandClient;
  readonly #address: Address;
  readonly #query: QueryOptions;

  constructor(client: CommandClient, mailAddress: Address, options: QueryOptions) {
    const { limit = MESSAGES_MAX, tags } = options;
    this.#client = client;
    this.#address = mailAddress;
    this.#query = { ...options, limit, tags: listedTags(tags) };
    this.fromId = options.fromId || 1;
  }

  /** Return the next page, which can be empty, and move behind it. A loop passes its end. */
  async read(endId?: number): Promise<MessagePage> {
    const { fromId } = this;
    const paging = { paged: true, end_id: endId };
    const page = await this.#client.queryPage(this.#address, { ...this.#query, fromId }, paging);
    this.fromId = page.next ?? Math.max(fromId, (page.lastMsgId ?? 0) + 1);
    return page;
  }
}
