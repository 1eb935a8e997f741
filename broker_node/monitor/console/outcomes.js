// What has become of questions, from the events and the answer records of their tasks.
//
// An *outcome* is {record, message} for an answer, or {text} for any other end.
import { authorView } from "./answered.js";
import { labelOf } from "./form.js";
import { parseTyped } from "./json.js";
import { client, unless } from "./session.js";
import { ASKING, ENDED } from "./states.js";
import { timeText } from "./time.js";
import { bytesOf, h, textOf } from "./ui.js";
import { isSealedMessage } from "./values.js";
import { questionText } from "./wording.js";

const EVENTS_MAX = 1000; // as many as a task keeps
const ANSWER_CHARS = 300;
const WITHDRAWN = { text: "The agent has withdrawn this question." };
const REPLACED = { text: "The agent has asked another question instead." };
const EXPIRED = { text: "This question has expired without an answer." };
const UNKNOWN = { text: "This question is closed." };
const REMOVED = { text: "The task has been removed." };
// By the code of the error with which the broker refuses to show the task.
const UNREADABLE = {
  __proto__: null,
  TASK_NOT_FOUND: REMOVED,
  TASK_EVICTED: REMOVED,
  MAILBOX_NOT_FOUND: REMOVED,
  FORBIDDEN: { text: "You have lost the right to see this task." },
};

export const unlessUnreadable = unless(...Object.keys(UNREADABLE));
const endedAs = (state) => ({ text: `The task has ended without an answer: ${state}.` });

/** The generation in the id of a question. */
export const askedAt = ({ id }) => Number(id.split(".")[1]);

/** Equal for the same question, through whichever ancestor and in whichever run it is seen. */
export const identityOf = (question) =>
  `${question.node || question.task} ${askedAt(question)} ${questionText(question)}`;

/** The task and its descendants. */
export async function readTree(address, task) {
  const tree = [];
  let reply;
  do {
    reply = await client.request(`TASK.TREE.${address}.${task}`, { after: reply?.next });
    tree.push(...reply.tasks);
  } while (reply.next);
  return tree;
}

/** The open questions in the tree of `task`. */
export const questionsIn = (task, tree) =>
  tree.flatMap(({ question, reason }) =>
    question ? { ...question, task, reason, isForOthers: question.may_answer === false } : [],
  );

// With `why`, a result does not count as delivered to its caller.
const readStatus = (address, task, fields) =>
  client.request(`TASK.GET.${address}.${task}`, { why: true, ...fields });

/**
 * The status of a task, with its own `questions` from the generation `first` on. Each has its
 * `generation`, `time_ms` and `outcome`. The last one is `isUndecided` if no event has closed it.
 */
export async function readHistory(address, task, first = 1) {
  const events = [];
  let status;
  do {
    const after = events.at(-1)?.generation ?? first - 1;
    status = await readStatus(address, task, { after, limit: EVENTS_MAX });
    events.push(...status.events);
  } while (status.events.at(-1)?.generation < status.generation);
  return { ...status, questions: questionsAmong(events, status.answers ?? []) };
}

function questionsAmong(events, records) {
  const questions = [];
  for (const event of events) {
    const asked = { ...event.ask, question: event.event, reason: event.reason };
    const last = questions.at(-1);
    const record = records.find((each) => !each.node && each.generation === event.generation);
    const outcome = last?.isUndecided && outcomeIn(event, record, last, asked);
    if (outcome) Object.assign(last, { outcome, isUndecided: false });
    const { generation, state, time_ms } = event;
    if (ASKING.includes(state) && !last?.isUndecided)
      questions.push({ ...asked, generation, time_ms, outcome: WITHDRAWN, isUndecided: true });
  }
  return questions;
}

/** How an event closes the `open` question. A question that outlasts a run is asked repeatedly. */
function outcomeIn({ state, time_ms: timeMs, message }, record, open, asked) {
  if (record) return { record, message };
  if (ASKING.includes(state)) return questionText(asked) === questionText(open) ? null : REPLACED;
  if (!ENDED.includes(state)) return null;
  return state === "failed" && timeMs >= open.deadline_ms ? EXPIRED : endedAs(state);
}

/** The outcome of a question in the tree of its `task`; null while it is open. */
export async function readOutcome(address, question) {
  try {
    const tree = await readTree(address, question.task);
    const identity = identityOf(question);
    if (questionsIn(question.task, tree).some((each) => identityOf(each) === identity)) return null;
    const asker = tree.find((each) => each.node === question.node);
    if (!asker) return UNKNOWN;
    if (!question.node) return await outcomeAt(address, question.task, question);
    // Only the receivers of its mailbox learn the id of a subtask, which can also be gone.
    const reading = asker.task && outcomeAt(asker.mail_address, asker.task, question);
    const own = await reading?.catch(unlessUnreadable);
    return own ?? (await outcomeAtAncestor(address, question, asker));
  } catch (failure) {
    if (failure.code in UNREADABLE) return UNREADABLE[failure.code];
    throw failure;
  }
}

async function outcomeAt(address, task, question) {
  const { questions } = await readHistory(address, task, askedAt(question));
  const text = questionText(question);
  return questions.find((each) => questionText(each) === text)?.outcome ?? UNKNOWN;
}

/** An ancestor knows who has answered a subtask, but not what. */
async function outcomeAtAncestor(address, question, asker) {
  const { state, answers = [] } = await readStatus(address, question.task, { limit: 0 });
  const record = answers.find(
    (each) => each.node === question.node && each.generation > askedAt(question),
  );
  if (record) return { record, mayBeOfLater: record.generation > askedAt(question) + 1 };
  const end = [state, asker.state].find((each) => ENDED.includes(each));
  if (end === "failed" && Date.now() >= question.deadline_ms) return EXPIRED;
  if (end) return endedAs(end);
  return asker.question ? REPLACED : UNKNOWN;
}

function answerText(message) {
  if (isSealedMessage(message)) return "a sealed answer";
  const text = textOf(bytesOf(message));
  if (message.headers?.["mq9-type"] !== "json") return text;
  try {
    return labelOf(parseTyped(text));
  } catch {
    return text; // the broker does not check that it is JSON
  }
}

/** One line that says who has answered what, or why nobody has. */
export function outcomeView({ text, record, message, mayBeOfLater }, charsMax = ANSWER_CHARS) {
  if (!record) return text;
  const [author, time] = [authorView(record), `, ${timeText(record.time_ms)}.`];
  if (mayBeOfLater) return ["Closed. The subtask got its next answer from ", author, time];
  if (!message) return ["Answered by ", author, time];
  const characters = [...answerText(message)];
  const answer = [characters.slice(0, charsMax).join(""), characters.length > charsMax && " …"];
  return ["Answered by ", author, ": “", h("bdi", answer), "”", time];
}
