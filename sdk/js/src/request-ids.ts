/** The header by which a broker recognises a repeated change (docs/design/replies.md). */

import { randomHex } from "./wire.js";

const COMMANDS_WITH_ID = [
  "AGENT.EXCLUDE",
  "AGENT.REGISTER",
  "AGENT.REPORT",
  "AGENT.UNREGISTER",
  "GROUP.REMOVE",
  "MAILBOX.CREATE",
  "MAILBOX.DELETE",
  "MAILBOX.PAUSE",
  "MAILBOX.PURGE",
  "MAILBOX.REMOVE",
  "MAILBOX.RESUME",
  "MAILBOX.UPDATE",
  "MSG.CANCEL",
  "MSG.DELETE",
  "MSG.MOVE",
  "SCHEDULE.PAUSE",
  "SCHEDULE.REMOVE",
  "SCHEDULE.RUN",
  "SCHEDULE.SET",
  "TASK.ANSWER",
  "TASK.BULK",
  "TASK.CANCEL",
  "TASK.CORRECT",
  "TASK.DECIDE",
  "TASK.DELETE",
  "TASK.MOVE",
  "TASK.RESUME",
  "TASK.RETRY",
  "TASK.SIGNAL",
  "TASKGROUP.CANCEL",
  "TASKGROUP.CREATE",
  "WEBHOOK.REMOVE",
  "WEBHOOK.SET",
];
const NEEDS_ID = new RegExp(`^.mq9.AI.(?:${COMMANDS_WITH_ID.join("|")})\\b`);

type Headers = Record<string, string> | undefined;

/** The headers for all attempts of one call. The id gives access to the reply, so it is random. */
export function withRequestId(subject: string, headers: Headers): Headers {
  return NEEDS_ID.test(subject) ? { ...headers, "mq9-request-id": randomHex(16) } : headers;
}
