/** The types of the built package, as a program sees them. `npm run check` compiles this file. */

import {
  type Agent,
  type Client,
  connect,
  continueTrace,
  type Health,
  type Message,
  RateLimited,
  type RunningTask,
  type Task,
  type TaskGroup,
  typed,
  type WorkFunction,
} from "mq9";
import { z } from "zod";

interface Invoice {
  euros: number;
}

type IsAny<T> = 0 extends 1 & T ? true : false;
type IsSame<A, B> =
  (<T>() => T extends A ? 1 : 2) extends <T>() => T extends B ? 1 : 2 ? true : false;

/** A call compiles only if the value has exactly this type. */
declare function hasType<Expected>(): <Actual>(value: Actual) => IsSame<Actual, Expected>;
declare function isAny<Actual>(value: Actual): IsAny<Actual>;
declare function check(...results: true[]): void;

declare const client: Client;
declare const agent: Agent;
declare const task: Task;
declare const running: RunningTask;
declare const group: TaskGroup;
declare const message: Message;

export async function statedTypes() {
  check(
    hasType<Invoice>()(await task.result<Invoice>({ timeoutMs: 1 })),
    hasType<Invoice>()(await task.input<Invoice>()),
    hasType<Invoice[]>()(await group.results<Invoice>()),
    hasType<Invoice>()(await running.call<Invoice>("billing", "order")),
    hasType<Invoice>()(await running.relay<Invoice>(task)),
    hasType<boolean>()(await running.ask<boolean>("Pay?", { type: "boolean" })),
    hasType<Invoice>()(await running.waitFor<Invoice>("paid")),
    hasType<Invoice>()(message.json<Invoice>()),
    hasType<number>()(await continueTrace(message, async () => 1)),
    hasType<Health>()(client.health),
  );
  // @ts-expect-error: an invoice is no text
  const text: string = await task.result<Invoice>();
  return text;
}

export function typedWorkers() {
  client.work<Invoice>("billing", (invoice) => check(hasType<Invoice>()(invoice)));
  agent.work<Invoice, number>(async ({ euros }) => euros);
  // @ts-expect-error: the result must be a text
  agent.work<Invoice, string>(({ euros }) => euros);
}

export function genericHelper<Result>(child: Task): Promise<Result> {
  return child.result<Result>();
}

export async function programsWithoutTypes(cached: string | undefined) {
  const result = await task.result();
  const answer = await running.ask("Pay?", { type: "boolean" });
  const [first] = await Promise.all([running.call("billing", "order")]);
  const fallback = cached ?? (await task.result());
  const [item] = await group.results();
  const parsed = message.json();
  check(isAny(result), isAny(answer), isAny(first), isAny(fallback), isAny(item), isAny(parsed));

  const returned = null as unknown as Awaited<ReturnType<Task["result"]>>;
  check(isAny(returned));
  const double: Pick<Task, "result"> = { result: async () => "a text" };

  const typed: WorkFunction<Invoice> = ({ euros }) => euros;
  client.work("billing", typed);
  client.work("billing", (invoice: Invoice) => invoice.euros);
  agent.work((input) => check(isAny(input)));
  const parameter: Parameters<Agent["work"]>[0] = (input) => input.euros;
  return [double, parameter];
}

export async function connectionsAndErrors(failure: unknown) {
  await connect(undefined, { token: "a text" });
  await connect(undefined, { token: async () => "a text", onConnection: ({ state }) => state });
  if (failure instanceof RateLimited) check(hasType<number>()(failure.retryAfterMs));
}

export async function typesOfSchemas() {
  const schema = z.string().transform(Number);
  const options = { schema, timeoutMs: 1 };
  check(
    hasType<number>()(await task.result({ schema })),
    hasType<number[]>()(await group.results({ schema })),
    hasType<number>()(await running.call("billing", "order", { name: "bill", schema })),
    hasType<number>()(await running.ask("How many?", { schema })),
    hasType<number | null>()(await running.ask("How many?", { ...options, default: null })),
    hasType<number>()(await running.waitFor("paid", { schema })),
    hasType<number | undefined>()(await running.waitFor("paid", options)),
    hasType<number>()(await running.waitFor("paid", { ...options, default: 0 })),
  );
  agent.work(typed({ input: schema }, (input) => check(hasType<number>()(input))));
  agent.work(typed({ input: schema, result: schema }, async (input) => input.toFixed()));
  const result = z.object({ state: z.enum(["paid", "open"]) });
  agent.work(typed({ result }, async () => ({ state: "paid" })));
  // @ts-expect-error: the result must be a text
  agent.work(typed({ input: schema, result: schema }, (input) => input));
}
