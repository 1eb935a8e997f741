/** The errors of mq9. The class of an error says what a program can do; its code is stable. */

import { DELAY_MS_MAX } from "./limits.js";
import { describe } from "./reason.js";
import type { RoutingCandidate } from "./routing.js";

export class Mq9Error extends Error {
  override name = "Mq9Error";
  /** Whether the same request may succeed later. */
  readonly retryable: boolean = false;
  /** The position of the payload that the error concerns, in a task group. */
  declare index?: number;
  /** If a rate limit has refused the request: the time until a retry can succeed. */
  declare retryAfterMs?: number;
  /** For NO_AGENT: the nearest agents, and why the broker has passed over each one. */
  declare candidates?: RoutingCandidate[];

  constructor(
    readonly code: string,
    /** The message without the code. */
    readonly text: string,
    options?: ErrorOptions,
  ) {
    super(`${text} (${code})`, options);
  }
}

/** The request is wrong; the same request fails again. */
export class RequestError extends Mq9Error {
  override name = "RequestError";
}

/** The mailbox, message, object, task, agent, schedule or webhook does not exist, or it has expired. */
export class NotFound extends RequestError {
  override name = "NotFound";
}

/** A mailbox with this name exists. */
export class AlreadyExists extends RequestError {
  override name = "AlreadyExists";
}

/** The client has no permission for this request, or the content policy rejects its content (POLICY_VIOLATION). */
export class Forbidden extends RequestError {
  override name = "Forbidden";
}

/**
 * The client has sent more than the rate of its grant permits. The same request can succeed after
 * `retryAfterMs`. Its `code` and its `name` are those of Forbidden.
 */
export class RateLimited extends Forbidden {
  override readonly retryable: boolean = true;
  declare retryAfterMs: number;

  constructor(text: string, retryAfterMs: number) {
    super("FORBIDDEN", text);
    this.retryAfterMs = retryAfterMs;
  }
}

/** The lease of the message has ended. Another worker has the message, or will get it. */
export class DeliveryLost extends RequestError {
  override name = "DeliveryLost";
}

/** The task has ended, for example because its caller has canceled it. */
export class TaskEnded extends RequestError {
  override name = "TaskEnded";
}

/** The task has newer events than the request expects. */
export class TaskChanged extends RequestError {
  override name = "TaskChanged";
}

/** A limit is reached, or a disk is full. The client does not retry, because only the program knows how long to wait. */
export class CapacityError extends Mq9Error {
  override name = "CapacityError";
  override readonly retryable = true;
}

/** No broker could reply before the deadline. */
export class UnavailableError extends Mq9Error {
  override name = "UnavailableError";
  override readonly retryable: boolean = true;
}

/** The client sent the request and got no reply before the deadline. The broker may have executed the request. */
export class RequestTimeout extends UnavailableError {
  override name = "RequestTimeout";
}

/** The store of the broker failed, or content is corrupt. */
export class StorageError extends Mq9Error {
  override name = "StorageError";
}

/** The broker has a defect. */
export class InternalError extends Mq9Error {
  override name = "InternalError";
}

/**
 * A task has ended without a result: `state` is `failed`, `rejected` or `canceled`, and `reason` says why.
 *
 * The function of a worker can throw it too: the task then ends at once, and is not tried again. With the state
 * `rejected`, another agent may get the task.
 */
export class TaskFailed extends Mq9Error {
  override name = "TaskFailed";

  readonly reason: string;

  /** The reason has no text of a foreign error. An error of release 0.11 lacks this. @internal */
  isDeliberate?: boolean;

  /** Every caller gets a `reason` that is a text. Of an error, most get only the class. */
  constructor(
    reason: unknown = "",
    readonly state: "failed" | "rejected" | "canceled" = "failed",
  ) {
    const text = describe(reason);
    super("TASK_FAILED", text || `the task is ${state}`);
    this.reason = text;
    this.isDeliberate = isDeliberate(reason);
  }
}

/** Whether a reason is the program's own text, or that of an error of mq9. */
function isDeliberate(reason: unknown): boolean {
  if (reason instanceof TaskFailed || reason instanceof RetryLater)
    return reason.isDeliberate === true;
  return typeof reason !== "object" || reason instanceof Mq9Error;
}

/**
 * A function of a worker throws this if it cannot work now, for example because another service is not available.
 *
 * The group gets the message again after `delayMs`, or at the time of a Date. This does not count as an attempt, so it can
 * last for days.
 *
 * An error as the `reason` becomes the `cause`. If it is that of a step, this step runs again, even
 * if a later call has succeeded.
 */
export class RetryLater extends Error {
  override name = "RetryLater";
  readonly code = "RETRY_LATER";
  readonly reason: string;
  readonly delayMs: number;
  readonly at?: Date;
  /** As in `TaskFailed`. @internal */
  readonly isDeliberate?: boolean;

  constructor(when: number | Date = 60_000, reason: unknown = "") {
    const delayMs = when instanceof Date ? Math.max(0, when.getTime() - Date.now()) : when;
    if (!(delayMs >= 0 && delayMs <= DELAY_MS_MAX))
      throw new RangeError(`delayMs must be 0 to ${DELAY_MS_MAX}, or a Date within this range`);
    const text = describe(reason);
    const isError = typeof reason === "object" && reason !== null;
    super(text || `again in ${delayMs / 1000} s`, isError ? { cause: reason } : {});
    this.delayMs = delayMs;
    if (when instanceof Date) this.at = when;
    this.reason = text;
    this.isDeliberate = isDeliberate(reason);
  }
}

/** The deadline of `task.timeout` has passed. Unless the function catches it, the task fails. */
export class TimeoutExpired extends Error {
  override name = "TimeoutExpired";
}

// All other codes are RequestErrors.
const CLASSES: Record<string, typeof Mq9Error> = {
  MAILBOX_NOT_FOUND: NotFound,
  MESSAGE_NOT_FOUND: NotFound,
  AGENT_NOT_FOUND: NotFound,
  GROUP_NOT_FOUND: NotFound,
  TASK_NOT_FOUND: NotFound,
  TASK_EVICTED: NotFound,
  SCHEDULE_NOT_FOUND: NotFound,
  WEBHOOK_NOT_FOUND: NotFound,
  OBJECT_NOT_FOUND: NotFound,
  NO_AGENT: NotFound,
  MAILBOX_EXISTS: AlreadyExists,
  FORBIDDEN: Forbidden,
  POLICY_VIOLATION: Forbidden,
  DELIVERY_LOST: DeliveryLost,
  TASK_ENDED: TaskEnded,
  TASK_CHANGED: TaskChanged,
  MAILBOX_FULL: CapacityError,
  LIMIT_EXCEEDED: CapacityError,
  STORAGE_FULL: CapacityError,
  UNAVAILABLE: UnavailableError,
  TIMEOUT: RequestTimeout,
  STORAGE_FAILED: StorageError,
  DATA_DAMAGED: StorageError,
  INTERNAL: InternalError,
};

// The v1 dialect has numbers instead of codes; a CREATE with `public` gets such a reply.
const CODES_BY_STATUS: Record<number, string> = {
  400: "INVALID_REQUEST",
  403: "FORBIDDEN",
  404: "MAILBOX_NOT_FOUND",
  409: "MAILBOX_EXISTS",
  413: "PAYLOAD_TOO_LARGE",
  429: "LIMIT_EXCEEDED",
  503: "UNAVAILABLE",
  507: "STORAGE_FULL",
};

/** The error of an error reply. An unknown code, for example of a newer broker, becomes a RequestError. */
export function errorFromReply(code: unknown, text: string): Mq9Error {
  const name =
    (typeof code === "number" ? CODES_BY_STATUS[code] : undefined) ?? String(code || "UNKNOWN");
  return new (CLASSES[name] ?? RequestError)(name, text);
}

export function invalidRequest(reason: string, cause?: unknown): RequestError {
  return new RequestError("INVALID_REQUEST", `invalid request: ${reason}`, { cause });
}

/** @internal */
export function payloadTooLarge(reason: string): RequestError {
  return new RequestError("PAYLOAD_TOO_LARGE", `payload too large: ${reason}`);
}

/** Whether this is an error of the broker or the client with this code. @internal */
export function isError(failure: unknown, code: string): failure is Mq9Error {
  return failure instanceof Mq9Error && failure.code === code;
}

/** The client has no key, or does not know the agent. @internal */
export function noKey(reason: string): RequestError {
  return new RequestError("NO_KEY", `no key: ${reason}`);
}

/** A sealed message or a value of a sealed task cannot be accepted. @internal */
export function notSealed(reason: string): RequestError {
  return new RequestError("NOT_SEALED", `not accepted as sealed: ${reason}`);
}

export function unavailable(reason: string, cause?: unknown): UnavailableError {
  return new UnavailableError("UNAVAILABLE", `unavailable: ${reason}`, { cause });
}
