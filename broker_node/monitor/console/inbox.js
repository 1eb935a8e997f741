// The open questions that the user may answer: all of them, or those of the one task to which a link leads.
import { answersView } from "./answered.js";
import { Cards, itemOf } from "./cards.js";
import { BrokerError } from "./nats.js";
import { askedAt, identityOf, outcomeView, questionsIn, readHistory } from "./outcomes.js";
import { readTree, unlessUnreadable } from "./outcomes.js";
import { askerOf, isAsking } from "./questions.js";
import { client, collect } from "./session.js";
import { stateBadge } from "./tasks.js";
import { button, h, link, Place, plural, set } from "./ui.js";
import { wordingView } from "./wording.js";

const WHOSE =
  "You get the questions that name you as an approver. One without approvers is here if you " +
  "have submitted its task, or may receive from its mailbox.";
const TASKS_MAX = 200;
const SUBTASKS_MAX = 20; // whose closed questions the page of a question shows

const taskLink = (address, task, kind = "") => link("See the task", ["task", address, task], kind);
const linkedItem = (address, question) =>
  itemOf(address, question, h("p.hint", taskLink(address, question.task)));

/** The user's open questions with the addresses of their tasks, the oldest first. */
async function readAnswerable() {
  const tasks = await collect("TASK.FIND", { answerable: true }, "tasks", TASKS_MAX + 1);
  const shown = tasks.slice(0, TASKS_MAX).sort((one, other) => one.updated_ms - other.updated_ms);
  const found = shown.flatMap(({ mail_address: address, task, reason, questions }) =>
    questions.map((each) => [address, { ...each, task, reason: each.node ? "" : reason }]),
  );
  // Each ancestor of a subtask can have its question.
  const distinct = new Map(found.map((each) => [identityOf(each[1]), each]));
  const isCut = tasks.length > TASKS_MAX || tasks.some((each) => each.more_questions);
  return { open: [...distinct.values()], tasks: shown.length, isCut };
}

/** How many questions wait for the user, and in how many tasks. */
export async function countAnswerable() {
  const { open, tasks, isCut } = await readAnswerable();
  return { number: open.length, tasks, isCut };
}

/** For `catch`: without a user, a refusal means that the person has to log in. */
function askForLogin(failure) {
  const needsUser = !client.user && ["FORBIDDEN", "MAILBOX_NOT_FOUND"].includes(failure.code);
  throw needsUser ? new BrokerError("Log in first.", "LOGIN") : failure;
}

// Everything that can change its height is below the cards.
export async function inbox({ follow }) {
  const [head, cards, foot] = [new Place(null), new Cards(), new Place(null)];
  const hide = button("Hide the closed questions", () => cards.removeClosed());
  set(hide, { hidden: true });
  const update = async () => {
    const { open, isCut } = await readAnswerable();
    await cards.update(open.map((each) => linkedItem(...each)));
    const number = plural(open.length, "open question");
    head.update(h("p.hint", isCut && "At least ", number, " for you."));
    const more = isCut && "More questions follow as you answer these.";
    const hint = open.length ? more : WHOSE;
    foot.update(hint && h("p.hint", hint));
    hide.hidden &&= !cards.hasClosed; // once it is there, it may have the focus
  };
  await update().catch(askForLogin);
  follow(update);
  return [h("h1", "Inbox"), head.element, cards.element, foot.element, hide];
}

/** It needs no grant but `send` for the mailbox, as an answer does. */
export async function question({ parts: [name, id, tenant], follow }) {
  const address = tenant && !client.tenant ? `${tenant}.${name}` : name;
  const [cards, foot] = [new Cards(), new Place(null)];
  const show = async (tree) => {
    const open = questionsIn(id, tree);
    const [{ state, waiting }] = tree;
    await cards.update(open.map((each) => linkedItem(address, each)));
    foot.update(
      open.length === 0 && [
        h("p", "This task has no open question. ", stateBadge({ state, waiting: { code: waiting } })),
        h("div.bar", link("Inbox", ["inbox"], "button"), taskLink(address, id, "button")),
      ],
    );
  };
  const tree = await readTree(address, id).catch(askForLogin);
  const closed = await closedView(address, id, tree);
  await show(tree);
  follow(async () => {
    const next = await readTree(address, id).catch(async (failure) => {
      await cards.update([]); // the task may have been removed
      throw failure;
    });
    await show(next);
  });
  return [h("h1", "Question"), cards.element, foot.element, closed];
}

/** The questions that were closed when `tree` was read, with their answers; the latest first. */
async function closedView(address, id, [root, ...descendants]) {
  const own = await readHistory(address, id);
  const records = own.answers ?? [];
  const hasAsked = ({ node, times }) =>
    records.some((each) => each.node === node) || times.some(isAsking);
  const subtasks = descendants.filter((each) => each.task && hasAsked(each)).slice(-SUBTASKS_MAX);
  const histories = await Promise.all(
    subtasks.map((each) => readHistory(each.mail_address, each.task).catch(unlessUnreadable)),
  );
  const closed = [closedAt(root, own), ...subtasks.map((each, at) => closedAt(each, histories[at]))]
    .flat()
    .sort((one, other) => other.time_ms - one.time_ms);
  const isShown = ({ node = "", generation }) =>
    closed.some((each) => each.node === node && each.outcome.record?.generation === generation);
  const others = records.filter((each) => !isShown(each));
  const hint = "The question and the answer of a subtask need “receive” for its mailbox.";
  return [
    closed.map(closedCard),
    answersView(others),
    others.some((each) => each.node) && h("p.hint", hint),
  ];
}

/** The questions in the history of a node that precede its open one. */
function closedAt({ node, agent, mail_address, question: open }, history) {
  return (history?.questions ?? [])
    .filter((each) => !open || each.generation < askedAt(open))
    .map((each) => ({ ...each, node, agent, mail_address }));
}

const closedCard = (question) =>
  h(
    "section.verdict.closed",
    h("h2", askerOf(question), " has asked"),
    h("div.past-question", wordingView(question)),
    h("p", outcomeView(question.outcome, Infinity)),
  );
