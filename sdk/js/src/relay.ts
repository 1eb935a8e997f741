/** Passes the live output of a subtask on to the readers of its parent. */

import { TaskFailed } from "./errors.js";
import { type Label, pieces, sourcePath } from "./labels.js";
import type { Task } from "./task.js";

export interface RelayOptions {
  /** Goes before the source of each part. */
  source?: string;
  /** A stream occupies the worker. After this time without output, the parent only waits for the end, so it can suspend. */
  idleMs?: number;
}

interface Parent {
  emit(value: unknown, label: Label): void;
  /** Makes all relayed parts void. */
  withdraw(): void;
}

/** Returns the result of the child. @internal */
export async function relay(
  child: Task,
  parent: Parent,
  options: RelayOptions,
  signal: AbortSignal,
): Promise<unknown> {
  const idle = new AbortController();
  let timer: ReturnType<typeof setTimeout> | undefined;
  let after: string | undefined;

  function renew(): void {
    clearTimeout(timer);
    if (options.idleMs !== undefined) timer = setTimeout(() => idle.abort(), options.idleMs);
  }

  async function passOn(signal: AbortSignal): Promise<unknown> {
    renew();
    for await (const { kind, value, cursor, type, source, id } of child.stream({
      after,
      typed: true,
      signal,
    })) {
      renew();
      after = cursor;
      const label = { type, source: sourcePath(options.source, source), id };
      if (kind === "result") return value;
      if (kind === "restart") parent.withdraw();
      else
        for (const each of kind === "summary" ? pieces(value) : [value]) parent.emit(each, label);
    }
    return undefined;
  }

  try {
    return await passOn(AbortSignal.any([signal, idle.signal])).catch(async (failure) => {
      if (!idle.signal.aborted) throw failure;
      await child.result({ signal });
      return passOn(signal);
    });
  } catch (failure) {
    if (failure instanceof TaskFailed) parent.withdraw();
    throw failure;
  } finally {
    clearTimeout(timer);
  }
}
