/**
 * The snapshot of a task as the broker stores it: that of the function, or a *record* that contains it.
 *
 *     {"$mq9": {"snapshot": ...,
 *               "message": ...,                       the first message, if the next run gets an answer in its place
 *               "questions": [[question, answer]],    the last one has no answer while the task asks; BASE64 or DEFAULT can follow
 *               "marks": [{...}],                     for each question, the fields of `Marks`
 *               "steps": 7}}                          the snapshot replaces the rows up to this number
 *
 * A durable run moves the answers into rows. Clients of earlier releases know only the first three fields.
 */

import { RECORD_KEY, recordIn } from "./answer-records.js";
import { notSealed } from "./errors.js";
import { digestOf, inputJson, storedName, valueWith } from "./history.js";
import type { Message } from "./message.js";
import { type Identity, newRow, type Row } from "./replay/journal.js";
import { type Head, isSealedValue, splitRoot } from "./sealing.js";
import type { StepStore } from "./step-store.js";
import type { TaskLink } from "./task-link.js";
import { isEqual, storedCopy } from "./values.js";
import { type Fields, header, messageFrom, messageItem, withoutHeaders } from "./wire.js";

export const RECORD = "$mq9"; // the key that distinguishes a record from the snapshot of a function
const BASE64 = "base64"; // marks an answer that is bytes
const DEFAULT = "default"; // marks an answer that the broker has given at the deadline
export const CONTINUED = "mq9-continued"; // the header of the first message, if the task has waited

/** What a record knows of a question beside its text. Only a question of a durable run has the fields of a call. */
interface Marks extends Partial<Identity> {
  /** The ref of the question's row; by default its position in the record, from 1. */
  ref?: number;
  /** The deadline of the question. */
  until_ms?: number;
  saved?: boolean;
  /** No run has judged its answer. */
  unread?: boolean;
  /** A run has rejected its answer. */
  unfit?: boolean;
  /** Who has given its answer: the header `mq9-answered`. */
  answered?: Fields;
  /** Why a run has asked the open question again. */
  refusal?: string;
}

/** A question of the task. Its row has a value if it has an answer. */
export interface Asked {
  question: unknown;
  row: Row;
  untilMs: number;
  /** `ask` of the TASK.UPDATE, if this run asks it. */
  fields?: Fields;
  /** Why the previous answer was refused. */
  refusal?: string;
  /** The key with which the question keeps its id while other branches continue. */
  key?: string;
  /** A run has used the answer before it saved the snapshot. */
  isSaved?: boolean;
  /** No run has judged the answer. */
  isUnread?: boolean;
  /** The record has the same question directly after it. */
  isRepeated?: boolean;
  /** The id of the envelopes with which a sealed task asks the question. */
  sealedId?: string;
  /** The row in the journal, if this run has used the answer. */
  stored?: Row;
}

/**
 * The identity of a question without a name in a run that is not durable. Equal ones get their
 * answers in order, so it has no count.
 */
export function unnamedQuestion(secret: string, question: unknown): Identity {
  return {
    name: storedName(secret, "question"),
    key: `${digestOf(secret, inputJson(question))}.0`,
    place: 0,
  };
}

export function isSame(one: Identity, other: Identity): boolean {
  return one.name === other.name && one.key === other.key;
}

/** What the broker has stored for a task. */
export class Snapshot {
  value: unknown;
  /** The value before the function could change it. */
  copy: unknown = null;
  floor = 0;
  answered: Asked[] = [];
  /** Another wait has ended before the answer has come. */
  interrupted?: Asked;
  /** Whether the stored snapshot was a record at the start of the run. */
  isRecord = false;
  stepCount = 0;
  /** An earlier release has begun the task, so nested steps have the key of the outer one. */
  hasSharedKeys = false;
  /**
   * Whether the function has read the snapshot. Only then can it skip what the snapshot replaces.
   */
  isRead = false;
  #startsFromTop = false;

  /**
   * Compare the answers with the rows, before the replay. The previous run can have stored answers
   * as rows, without writing the snapshot again.
   */
  async reconcile(store: StepStore): Promise<void> {
    const known = new Set(store.rows.filter((row) => row.kind === "answer").map((row) => row.ref));
    this.answered = this.answered.filter(({ row }) => !known.has(row.ref));
    const saved = this.answered.filter((each) => each.isSaved);
    const newer = this.answered.filter((each) => !each.isSaved);
    const isLoop = newer.some(({ row }) => saved.some((each) => isSame(each.row, row)));
    this.#startsFromTop =
      !isLoop &&
      (newer.length > 0 ||
        store.rows.some((row) => row.number > this.floor && row.kind !== "repair"));
    // Format 1 has not recorded the call, so the replay must find the answer by its key or its place.
    const { row } = newer.at(-1) ?? {};
    if (row?.place && !store.rows.some((each) => each.order)) {
      await store.add([{ row, extras: {} }]);
      this.answered.pop();
    }
  }

  /** An answer that is no row yet. */
  answerTo(call: Identity): Asked | undefined {
    const uncounted = { ...call, key: call.key.replace(/\.\d+$/, ".0") };
    const usesSaved = this.#startsFromTop || !this.isRead;
    const free = this.answered.filter(({ stored, isSaved }) => !stored && (usesSaved || !isSaved));
    return free.find(({ row }) => isSame(row, call) || isSame(row, uncounted));
  }

  takeAnswer(call: Identity): Asked | undefined {
    const asked = this.answerTo(call);
    if (asked && !asked.isSaved) this.#startsFromTop = false;
    return asked;
  }

  /** The next snapshot for the broker. With `floor`, the function saves. With `asked`, it asks. */
  stored(
    value: unknown,
    { first, asked, floor }: { first?: Message; asked?: Asked; floor?: number } = {},
  ): unknown {
    // The counts restart at a snapshot, so the answer to a canceled question would go to a later one.
    const isStale = ({ row, stored }: Asked) =>
      floor !== undefined && !stored && !row.key.endsWith(".0");
    this.answered = this.answered.filter((each) => !isStale(each));
    const kept = this.answered.filter(isNeeded).concat(asked ?? []);
    const marks = kept.map((each, index) => marksOf(each, index + 1, floor !== undefined));
    const steps = (floor ?? this.floor) || undefined;
    if (!kept.length && !steps && !first) return value;
    const hasMarks = marks.some((each) => Object.values(each).some(Boolean));
    const message = first && messageItem(first);
    return {
      [RECORD]: {
        message,
        questions: kept.map(entryOf),
        snapshot: value,
        marks: hasMarks ? marks : undefined,
        steps,
      },
    };
  }

  /** The broker has the result of `stored` for this value and floor. */
  onSaved(value: unknown, copy: unknown, floor: number): void {
    this.value = value;
    this.copy = copy;
    this.floor = floor;
    for (const each of this.answered) each.isSaved ||= Boolean(each.stored);
  }
}

/**
 * Whether the record must keep a question. It need not if the answer has a row in the broker, or
 * the function has skipped its question.
 */
function isNeeded({ stored, isSaved }: Asked): boolean {
  return stored ? !stored.number : !isSaved;
}

/** An element of `questions`. */
function entryOf({ question, row: { value } }: Asked): unknown[] {
  if (!value) return [question];
  if (value.bytes) return [question, value.result, BASE64];
  return value.default ? [question, value.result, DEFAULT] : [question, value.result];
}

function marksOf(
  { row, untilMs, isSaved, isUnread, stored, refusal }: Asked,
  position: number,
  isSaving: boolean,
): Marks {
  const { name, key, place, ref } = row;
  return {
    ...(key.endsWith(".0") ? {} : { name, key, place }),
    ref: ref === position ? undefined : ref,
    until_ms: untilMs || undefined,
    saved: isSaved || (isSaving && Boolean(stored)) || undefined,
    unread: isUnread || undefined,
    unfit: row.value?.fits === false || undefined,
    answered: row.value?.[RECORD_KEY],
    refusal: row.value ? undefined : refusal,
  };
}

/**
 * Load the snapshot, and set `link.first` and `link.seal`. Throws NOT_SEALED if the message and the
 * snapshot do not belong together.
 */
export async function loadSnapshot(link: TaskLink): Promise<Snapshot> {
  const { current } = link;
  const { sealedHead: head } = current;
  const reply =
    current.task && current.attempt !== 1
      ? await link.command("TASK.GET", { limit: 0, objects: true })
      : {};
  let stored = reply.snapshot_object ? await link.downloadJson(reply.snapshot) : reply.snapshot;
  const isContinued = header(current.headers, CONTINUED) !== undefined;
  if (isContinued) current.headers = withoutHeaders(current.headers, [CONTINUED]);
  let sealedId: string | undefined;
  if (head) {
    const { value, firstId, id } = await open(link, stored, { head, isContinued });
    stored = value;
    sealedId = id;
    link.seal = { address: head.to, id: firstId, agent: current.sender };
  } else if (isSealedValue(stored)) {
    throw notSealed("a message of a sealed task is plain");
  }
  const record = stored?.[RECORD];
  const snapshot = new Snapshot();
  snapshot.value = record ? record.snapshot : stored;
  snapshot.copy = storedCopy(snapshot.value, "snapshot");
  snapshot.stepCount = reply.steps ?? 0;
  snapshot.hasSharedKeys = reply.shared_keys === true;
  if (!record) return snapshot;
  snapshot.isRecord = true;
  snapshot.floor = record.steps ?? 0;
  snapshot.answered = questionsIn(record, link.seal?.id ?? "");
  if (record.message && !isContinued) link.first = firstMessage(link, record.message);
  const last = snapshot.answered.at(-1);
  if (!last || last.row.value) return snapshot;
  last.sealedId = sealedId;
  if (isContinued) snapshot.interrupted = snapshot.answered.pop();
  else await addAnswer(link, last);
  return snapshot;
}

/**
 * Read the snapshot for a run that only reads the task with this name. That run has no answers but
 * those in rows.
 */
export async function readSnapshot(link: TaskLink, name: string): Promise<Snapshot> {
  const { seal, client } = link;
  const reply = await link.read("TASK.STEPS", name, { limit: 1, snapshot: true });
  let stored = reply.snapshot_object ? await link.downloadJson(reply.snapshot) : reply.snapshot;
  if (seal && stored)
    stored = (
      await client.sealer.openValue(stored, "snapshot", { ...seal, agent: client.sealer.ownName })
    ).value;
  const snapshot = new Snapshot();
  snapshot.value = stored?.[RECORD] ? stored[RECORD].snapshot : stored;
  snapshot.floor = stored?.[RECORD]?.steps ?? 0;
  return snapshot;
}

/** The current message answers this question. */
async function addAnswer({ current, seal, signal }: TaskLink, asked: Asked): Promise<void> {
  const answer = await current.loadValue({ signal });
  const isDefault = !seal && header(current.headers, "mq9-default");
  asked.row.value = {
    ...valueWith(answer, "answer"),
    default: isDefault ? true : undefined,
    [RECORD_KEY]: recordIn(current.headers),
  };
  asked.untilMs = 0;
  asked.isUnread = true;
}

function questionsIn(record: Fields, secret: string): Asked[] {
  return record.questions.map(([question, ...answer]: unknown[], index: number) => {
    const {
      name,
      key = "",
      place = 0,
      ref,
      until_ms: untilMs = 0,
      saved,
      unread,
      unfit,
      answered,
      refusal,
    }: Marks = record.marks?.[index] ?? {};
    const call = name ? { name, key, place } : unnamedQuestion(secret, question);
    const row = newRow("answer", call, { ref: ref || index + 1 });
    const [result, remark] = answer;
    if (answer.length)
      row.value = {
        result,
        bytes: remark === BASE64 || undefined,
        default: remark === DEFAULT || undefined,
        fits: unfit ? false : undefined,
        [RECORD_KEY]: answered,
      };
    // Earlier releases have no mark `unread`. Their durable runs have moved each judged answer
    // into a row, and a rejected answer is followed by the same question.
    const next = record.questions[index + 1];
    const isRepeated = Boolean(next) && isEqual(next[0], question);
    const isUnread = answer.length > 0 && (unread || (Boolean(name) && !saved));
    return { question, row, untilMs, isSaved: saved, isUnread, isRepeated, refusal };
  });
}

function firstMessage(link: TaskLink, item: Fields): Message {
  const message = messageFrom(item);
  link.client.objects.attach(message);
  message.sender = link.current.sender;
  message.sealedId = link.seal?.id ?? "";
  return message;
}

/**
 * The snapshot with its id, and the id of the first message.
 *
 * The first message needs its own snapshot or none. An answer needs that of its question.
 */
async function open(
  link: TaskLink,
  stored: unknown,
  { head, isContinued }: { head: Head; isContinued: boolean },
): Promise<{ value: unknown; firstId: string; id?: string }> {
  const { sealer } = link.client;
  const isAnswer = head.kind === "answer";
  link.root = head.root || undefined;
  if (!isAnswer && (stored ?? null) === null) return { value: stored, firstId: head.id };
  const expected = { address: head.to, id: isAnswer ? "" : head.id, agent: sealer.ownName };
  const { value, head: saved } = await sealer.openValue(stored, "snapshot", expected);
  const record = (value as Fields | null)?.[RECORD];
  const expectsAnswer = Boolean(record?.message) && !isContinued;
  const isWaiting = expectsAnswer && record.questions?.at(-1)?.length === 1;
  const isFromRoot = isAnswer && link.current.sender === splitRoot(saved.root).caller;
  if (
    (saved.caller !== link.current.sender && !isFromRoot) ||
    expectsAnswer !== isAnswer ||
    (isWaiting && head.re !== saved.id)
  ) {
    throw notSealed("the message and the snapshot do not belong together");
  }
  if (isAnswer) {
    // The task keeps its caller and its root, whoever has answered.
    link.current.sender = saved.caller ?? "";
    link.root = saved.root || undefined;
  }
  return { value, firstId: saved.re ?? "", id: saved.id };
}
