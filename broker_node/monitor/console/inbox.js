// The open questions that the user may answer: all of them, or those of the one task to which a link leads.
import { answersView } from "./answered.js";
import { notify } from "./dialog.js";
import { BrokerError } from "./nats.js";
import { answerSubtask, hasDraft, questionView } from "./questions.js";
import { client, collect, unless } from "./session.js";
import { stateBadge } from "./tasks.js";
import { count, h, link, Place, plural, set } from "./ui.js";

const POLL_MS = 3000;
const TASKS_MAX = 200;

const findAnswerable = (fields, limit) =>
  collect("TASK.FIND", { ...fields, answerable: true }, "tasks", limit);

export function inbox(context) {
  const read = async () => {
    const tasks = await findAnswerable({}, TASKS_MAX + 1);
    const shown = tasks.slice(0, TASKS_MAX).sort((one, other) => one.updated_ms - other.updated_ms);
    const found = shown.flatMap((task) => task.questions.map((each) => itemOf(task, each)));
    const items = [...byAsker(found).values()]; // each ancestor of a subtask can have its question
    const isCut = tasks.length > TASKS_MAX || tasks.some((each) => each.more_questions);
    const text = isCut
      ? `These are ${count(items.length)} of your open questions. The others follow as you answer.`
      : `${plural(items.length, "open question")} for you.`;
    return { items, head: h("p.hint", text) };
  };
  return follow("Inbox", read, context);
}

/** It needs no grant but `send` for the mailbox, as an answer does. */
export function question({ parts: [name, id, tenant], ...context }) {
  const address = tenant && !client.tenant ? `${tenant}.${name}` : name;
  const read = async () => {
    const found = await client.request(`TASK.GET.${address}.${id}`, { why: true, limit: 1 });
    const task = { ...found, mail_address: address, task: id };
    const questions = await questionsOf(task);
    const items = questions.map((each) => itemOf(task, each));
    const foot = items.length === 0 && [
      h("p", "This task has no open question. ", stateBadge(found)),
      answersView(found.answers),
      h("div.bar", link("Inbox", ["inbox"], "button"), taskLink(task, "button")),
    ];
    return { items, foot };
  };
  return follow("Question", read, context);
}

/** The open questions of a task and its subtasks. Those for other approvers have `isForOthers`. */
async function questionsOf({ mail_address: address, task }) {
  const questions = [];
  let reply;
  do {
    reply = await client.request(`TASK.TREE.${address}.${task}`, { after: reply?.next });
    for (const { question: each, node, agent, mail_address, reason } of reply.tasks)
      if (each) questions.push({ ...each, node, agent, mail_address, reason });
  } while (reply.next);
  if (!questions.some((each) => each.approvers)) return questions;
  const found = await findAnswerable({ id: task }, 1).catch(unless("FORBIDDEN"));
  const ids = found?.[0]?.questions.map((each) => each.id) ?? [];
  const isForOthers = (each) => Boolean(each.approvers) && !ids.includes(each.id);
  if (found?.[0]?.more_questions) return questions; // the broker still refuses the others
  return questions.map((each) => ({ ...each, isForOthers: isForOthers(each) }));
}

function itemOf(task, question) {
  const reason = question.node ? question.reason : task.reason;
  return { task, question: { ...question, task: task.task, reason } };
}

/** A task or subtask has one open question at a time. */
const byAsker = (items) =>
  new Map(items.map((each) => [each.question.node || each.task.task, each]));

const taskLink = ({ mail_address: address, task }, kind = "") =>
  link("See the task", ["task", address, task], kind);

/** A page that calls `read` again and again. An open dialog is not part of it, so it stays as it is. */
async function follow(title, read, { refresh, isShown }) {
  const first = await read().catch((failure) => {
    const needsUser = !client.user && ["FORBIDDEN", "MAILBOX_NOT_FOUND"].includes(failure.code);
    throw needsUser ? new BrokerError("Log in first.", "LOGIN") : failure;
  });
  const [head, cards, foot] = [new Place(first.head), new Cards(), new Place(first.foot)];
  const problem = set(h("p.problem"), { role: "status" });
  cards.update(first.items);
  const poll = async () => {
    if (!isShown()) return;
    try {
      const next = document.hidden ? null : await read();
      if (next && isShown()) {
        problem.replaceChildren();
        head.update(next.head);
        cards.update(next.items);
        foot.update(next.foot);
      }
    } catch (failure) {
      if (failure.code === "LOGIN") return isShown() && refresh();
      problem.replaceChildren(h("span", `This page is not up to date: ${failure.message}`));
    }
    setTimeout(poll, POLL_MS);
  };
  setTimeout(poll, POLL_MS);
  return [h("h1", title), problem, head.element, cards.element, foot.element];
}

/** A list in which a question keeps its place. New ones are added at the end. */
class Cards {
  element = h("div.cards");
  #places = new Map(); // by the keys of `byAsker`

  update(items) {
    const open = byAsker(items);
    for (const [key, place] of this.#places) if (!open.has(key)) this.#close(key, place);
    for (const [key, item] of open) {
      if (!this.#places.has(key)) {
        this.#places.set(key, new Place(null));
        this.element.append(this.#places.get(key).element);
      }
      this.#show(this.#places.get(key), item);
    }
  }

  #show(place, { task, question }) {
    const { dataset, classList } = place.element;
    if (dataset.question !== question.id && hasDraft(question))
      notify(`The agent has refused the answer: ${question.refusal}`);
    dataset.question = question.id;
    classList.remove("closed");
    const send = (answer) => answerSubtask(task.mail_address, task, question, answer);
    const more = h("p.hint", taskLink(task));
    // After a failure, the next poll shows what has changed.
    place.update(questionView(question, send, () => {}, more));
  }

  /** While the pointer is over the list, a closed question leaves a gap, so that no other moves there. */
  #close(key, { element }) {
    const hasGap = this.element.matches(":hover") && element.nextSibling;
    if (hasGap) return element.classList.add("closed");
    element.remove();
    this.#places.delete(key);
  }
}
