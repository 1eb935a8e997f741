/** One chat on the server: each user message is a task in its session. The page never gets an address or the id of a task. */

import {
  createUIMessageStream,
  readUIMessageStream,
  type UIMessage,
  type UIMessageChunk,
} from "ai";
import type { Client } from "../../client.js";
import { invalidRequest, NotFound, TaskChanged, TaskEnded, TaskFailed } from "../../errors.js";
import { hash } from "../../history.js";
import { type Payload, publicAddress } from "../../message.js";
import type { Question } from "../../questions.js";
import type { Task } from "../../task.js";
import { REPLY } from "./protocol.js";
import { Reply } from "./reply.js";
import { isOpen, readTurns, type StoredTurn, TURN } from "./transcript.js";

const CONTEXT_BYTES = 1024; // the least; it makes a task a turn of its conversation
const QUESTION_WAIT_MS = 250; // for further questions, and for the output of a subtask that its parent still relays
const RECENT_MS = 3_600_000; // a page can have missed the end of a turn that is this old
const READS_AT_ONCE = 16;

/** @internal */
export class Chat {
  constructor(
    private readonly client: Client,
    private readonly agent: string,
    private readonly session: string,
  ) {}

  /** A user who writes instead of answering a question has abandoned its turn, for which the new one would wait. */
  async send(turn: string, payload: Payload): Promise<Task> {
    const turns = await readTurns(this.client, this.session);
    const known = turns.find((each) => each.id === turn);
    if (known) return this.client.task(known.task);
    for (const { task } of turns.filter(isOpen)) {
      const nodes = await this.client.task(task).tree().catch(unless(NotFound));
      if (nodes?.some((node) => node.question))
        await cancel(this.client.task(task), "the user has sent another message");
    }
    const options = {
      session: this.session,
      context: CONTEXT_BYTES,
      tags: [TURN],
      headers: { [TURN]: turn },
    };
    return this.client.submit(this.agent, payload, { ...options, msgId: this.#msgId(turn) });
  }

  /** Continue a turn that has failed or was stopped. */
  async retry(turn: string, payload: Payload): Promise<void> {
    const task = await this.send(turn, payload);
    const { state, hasEnded } = await task.status();
    if (state === "completed")
      throw invalidRequest("a completed reply cannot be regenerated: send a new message");
    if (hasEnded) await task.retry().catch(unless(TaskChanged));
  }

  task(turn: string): Promise<Task> {
    return this.client.findTask(this.agent, this.#msgId(turn));
  }

  async stop(turn: string): Promise<void> {
    await cancel(await this.task(turn), "the user has stopped the reply");
  }

  /** The turn that a page follows after a reload. */
  async current(): Promise<string | undefined> {
    const last = (await this.#shownTurns()).at(-1);
    return last && (isOpen(last) || last.updatedMs > Date.now() - RECENT_MS) ? last.id : undefined;
  }

  async history(): Promise<UIMessage[]> {
    const turns = await this.#shownTurns();
    const messages: UIMessage[] = [];
    while (turns.length) {
      messages.push(
        ...(
          await Promise.all(turns.splice(0, READS_AT_ONCE).map((turn) => this.#messagesOf(turn)))
        ).flat(),
      );
    }
    return messages;
  }

  /** A page follows only its last message, so it gets no turns that wait behind an open one. */
  async #shownTurns(): Promise<StoredTurn[]> {
    const turns = await readTurns(this.client, this.session);
    return turns.slice(0, turns.findIndex(isOpen) + 1 || undefined);
  }

  async #messagesOf(turn: StoredTurn): Promise<UIMessage[]> {
    const value = turn.prompt.isReference ? null : turn.prompt.value;
    const text = typeof value === "string" ? value : String(value?.text ?? "");
    const user: UIMessage = { id: turn.id, role: "user", parts: [{ type: "text", text }] };
    if (isOpen(turn)) return [user];
    const reply = new Reply(turn.id);
    const chunks: UIMessageChunk[] = [];
    try {
      for await (const chunk of outputOf(this.client.task(turn.task), reply, {}))
        chunks.push(chunk);
    } catch (failure) {
      if (!(failure instanceof TaskFailed || failure instanceof NotFound)) throw failure;
      chunks.push(...reply.complete(turn.result)); // the session outlives its tasks
    }
    const parts = await partsOf([...chunks, ...reply.close()]);
    return [
      user,
      { id: REPLY + turn.id, role: "assistant", parts, metadata: { state: turn.state } },
    ];
  }

  /** A page chooses the id of its turn, so it must not reach the tasks of another session. */
  #msgId(turn: string): string {
    return `chat-${hash(publicAddress(this.session))}-${turn}`;
  }
}

interface Following {
  /** A parent on another broker shows these questions for a moment longer. */
  answered?: string[];
  signal?: AbortSignal;
}

/** The whole reply so far, until the task ends or asks: `useChat` sends an answer only after the end of a stream. @internal */
export async function* follow(
  task: Task,
  turn: string,
  options: Following & { onError(failure: unknown): string },
): AsyncGenerator<UIMessageChunk> {
  const reply = new Reply(turn);
  yield { type: "start", messageId: REPLY + turn, messageMetadata: { state: "working" } };
  try {
    const state = yield* outputOf(task, reply, options);
    yield* reply.close();
    yield {
      type: "finish",
      finishReason: state === "completed" ? "stop" : "tool-calls",
      messageMetadata: { state },
    };
  } catch (failure) {
    if (!(failure instanceof TaskFailed)) throw failure;
    yield* reply.close();
    yield { type: "message-metadata", messageMetadata: { state: failure.state } };
    yield failure.state === "canceled"
      ? { type: "abort" }
      : { type: "error", errorText: options.onError(failure) };
  }
}

async function* outputOf(task: Task, reply: Reply, following: Following) {
  const asking = new AbortController();
  const signal = AbortSignal.any([asking.signal, following.signal ?? asking.signal]);
  const questions: Question[] = [];
  try {
    for await (const part of task.stream({ questions: true, typed: true, signal })) {
      if (part.kind === "result") yield* reply.complete(part.value);
      else if (part.kind !== "question") yield* reply.add(part);
      else if (!following.answered?.includes(part.value.id)) {
        questions.push(part.value);
        setTimeout(() => asking.abort(), QUESTION_WAIT_MS);
      }
    }
  } catch (failure) {
    if (asking.signal.aborted) {
      for (const question of questions) yield* reply.ask(question);
      return "input-required";
    }
    if (!(failure instanceof NotFound)) throw failure;
    yield* reply.complete(await task.result({ signal })); // it outlives the output
  }
  return "completed";
}

async function partsOf(chunks: UIMessageChunk[]): Promise<UIMessage["parts"]> {
  const stream = createUIMessageStream({ execute: ({ writer }) => chunks.forEach(writer.write) });
  let parts: UIMessage["parts"] = [];
  for await (const message of readUIMessageStream({ stream, terminateOnError: true }))
    parts = message.parts;
  return parts;
}

function cancel(task: Task, reason: string): Promise<void> {
  return task.cancel(reason).catch(unless(TaskEnded));
}

/** Return a handler for `catch` that ignores one kind of error. */
function unless(kind: typeof NotFound): (failure: unknown) => undefined {
  return (failure) => {
    if (!(failure instanceof kind)) throw failure;
  };
}
