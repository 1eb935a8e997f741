// The questions of agents, and answers that keep their type. Within this file, an answer is JSON text.
import { ask, notify } from "./dialog.js";
import { labelOf, plain, schemaField } from "./form.js";
import { jsonText, parseTyped } from "./json.js";
import { keyed, whole } from "./merge.js";
import { withoutPatterns } from "./patterns.js";
import { listIn } from "./schema.js";
import { client, drafts } from "./session.js";
import { ASKING, ENDED } from "./states.js";
import { timeText } from "./time.js";
import { button, h, set } from "./ui.js";
import { isSealed } from "./values.js";
import { isCutByAgent, wordingView } from "./wording.js";

export const isAsking = ({ state }) => ASKING.includes(state);
const IS_VALUE = /^\s*(true\s*$|false\s*$|[[{])/;
const AUTOMATIC = "text; but true, false, {…} and […] as JSON";
const SENT = "The question comes back if the agent cannot use the answer.";
const FOR_OTHERS = "You are not among those who may answer. They need “send” for this mailbox.";
const ONLY_CALLER = "Only the caller can answer.";
export const LATE_CODES = ["TASK_CHANGED", "TASK_ENDED"]; // the question is closed
const VERDICT_WAIT_MS = 20_000; // for each event of a task that has got an answer
const VERDICT_EVENTS_MAX = 5; // until a worker has taken the answer, and has asked again
const DRAFTS_MAX = 1000;

// If the agent refuses an answer, the person gets it back as a draft, and can correct it.
const draftKey = ({ task, question }) => jsonText([task, question]);
const draftFor = (question) => (question.refusal ? drafts.get(draftKey(question)) : undefined);

const placeOf = ({ task, id, generation, question }) => [task, id ?? generation, question];
const choicesOf = ({ choices, type, schema }) =>
  choices ?? ((type ?? schema?.type) === "boolean" ? [true, false] : null);

/** The question in the latest event of a task, which was read with `why`. */
export const questionIn = ({ task, generation, events, reason, may_answer: mayAnswer }) => ({
  task,
  generation,
  isForOthers: mayAnswer === false,
  question: events.at(-1)?.event ?? reason,
  ...events.at(-1)?.ask,
});

/** The header mq9-type and the payload of a message with this JSON value. */
export const typedPayload = (json) =>
  json.startsWith('"') ? ["text", JSON.parse(json)] : ["json", json];

/** Fails if the task has changed since the console has read it, so that an answer never goes to another question. */
export function answerTask(address, { task, generation }, answer) {
  const [type, payload] = typedPayload(answer);
  return client.request(`MSG.SEND.${address}`, payload, {
    "mq9-task": task,
    "mq9-if-generation": generation,
    "mq9-type": type,
  });
}

/** Answer through an ancestor, which needs no grant for the subtask. */
export const answerSubtask = (address, { task }, question, answer) =>
  client.request(
    `TASK.ANSWER.${address}.${task}`,
    `{"id":${jsonText(question.id)},"answer":${answer}}`,
  );

const refusalText = ({ refusal, schema }) => withoutPatterns(refusal, schema);
export const hasDraft = (question) => draftFor(question) !== undefined;
export const reportRefusal = (question) =>
  notify(`The agent has refused the answer: ${refusalText(question)}`);

export function keepDraft(question, answer) {
  if (drafts.size >= DRAFTS_MAX) drafts.clear();
  drafts.set(draftKey(question), answer);
}

/** For a page that does not follow its tasks: say so if the agent refuses the answer to `task`, and call `onRefused`. */
export async function watchForRefusal(address, { task, generation }, onRefused) {
  for (let events = 0; events < VERDICT_EVENTS_MAX; events++) {
    // With `why`, a result does not count as delivered to its caller.
    const request = { after: generation, max_wait_ms: VERDICT_WAIT_MS, why: true };
    const found = await client.request(`TASK.GET.${address}.${task}`, request).catch(() => null);
    if (!found || ENDED.includes(found.state)) return;
    if (isAsking(found)) {
      const question = questionIn(found);
      if (!question.refusal) return;
      reportRefusal(question);
      return onRefused();
    }
    ({ generation } = found);
  }
}

/** The fields of a dialog for one answer to all these questions. */
export function answerFields(questions, label = "Answer") {
  const isAlike =
    new Set(questions.map((each) => jsonText([each.choices, each.type, each.schema]))).size === 1;
  const question = isAlike ? questions[0] : {};
  const draft = questions.length === 1 ? draftFor(question) : undefined;
  // What the person has typed for these questions must not appear in the dialog of others.
  const asked = questions.filter((each) => each.task);
  const target = asked.length ? asked.map(placeOf) : undefined;
  const field = {
    target,
    label: question.type ? `${label} (${question.type})` : label,
    name: "answer",
    required: true,
  };
  const format = (value) => ({ name: "format", type: "hidden", value });
  const options = choicesOf(question)?.map((each) => [labelOf(each), jsonText(each)]);
  if (options) return [{ ...field, kind: "select", options: ["", ...options] }, format("JSON")];
  if (question.schema) {
    const preset = questions.length === 1 ? question.default : undefined;
    const fields = schemaField(question.schema, label, draft ? parseTyped(draft) : preset);
    return [{ ...fields, target }, format("JSON")];
  }
  const text = {
    ...field,
    kind: "textarea",
    value: draft ? plain(parseTyped(draft)) : "",
    rows: ["integer", "number"].includes(question.type) ? 1 : 6,
  };
  if (question.type) return [text, format(question.type === "string" ? "text" : "JSON")];
  return [
    text,
    { label: "Send it as", name: "format", kind: "select", options: [AUTOMATIC, "text", "JSON"] },
  ];
}

/** The answer in the values of `answerFields`. */
export function answerIn({ answer, format }) {
  if (format === "JSON" || (format === AUTOMATIC && IS_VALUE.test(answer)))
    try {
      JSON.parse(answer);
      return answer.trim(); // as it was typed: JSON.parse rounds large numbers
    } catch {
      if (format === "JSON")
        throw new Error('Write a JSON value, such as 12.5, false or {"city": "Lisbon"}.');
    }
  return jsonText(answer);
}

/**
 * A button for each choice. An agent that names neither choices nor a type gets Yes, No, or any
 * other answer. `refresh` is called if the broker refuses an answer that is not just late.
 */
export function answerButtons(question, send, refresh) {
  if (question.isForOthers) return h("div.bar.answers", h("span.problem", FOR_OTHERS));
  if (isSealed(question.question)) return h("div.bar.answers", h("span.hint", ONLY_CALLER));
  const bar = h("div.bar.answers");
  const run = async (answer) => {
    bar.ariaBusy = "true"; // `inert` would take the focus away, and Tab would skip the buttons
    try {
      await send(answer);
    } catch (failure) {
      if (!LATE_CODES.includes(failure.code)) refresh();
      else closeAnswers(bar, failure.message.replace(/^./, (first) => first.toUpperCase()));
      throw failure;
    } finally {
      bar.ariaBusy = null;
    }
    keepDraft(question, answer);
    closeAnswers(bar, "Answer sent.");
    notify(`Answer sent. ${SENT}`);
  };
  const choose = (value) =>
    button(labelOf(value), () => {
      if (!bar.ariaBusy) run(jsonText(value)).catch((failure) => notify(failure.message));
    });
  const openDialog = () =>
    ask(
      "Answer",
      [wordingView(question), refusalView(question)],
      [...answerFields([question]), ...consentFields([question])],
      "Send the answer",
      (values) => run(answerIn(values)),
    );
  const choices = choicesOf(question);
  const isUntyped = !question.type && !question.schema;
  const atOnce = isCutByAgent(question) ? [] : (choices ?? (isUntyped ? [true, false] : []));
  bar.append(...atOnce.map(choose));
  if (!choices || isCutByAgent(question)) bar.append(button("Answer", openDialog));
  // Safari gives no focus to a clicked button, and a dialog returns it only to one that had it.
  const focus = ({ target }) => target.closest("button")?.focus({ preventScroll: true });
  bar.addEventListener("click", focus, true);
  // A key that is still held down was pressed for something else.
  bar.onkeydown = (event) => {
    if (event.repeat && ["Enter", " "].includes(event.key)) event.preventDefault();
  };
  return whole(keyed(bar, `${question.task} ${question.id ?? question.generation}`));
}

/**
 * Show `view` in place of the buttons of a closed question. The bar keeps its size, and each button
 * stays as an invisible stop for the Tab key. So neither a tap nor a key reaches another question.
 */
export function closeAnswers(bar, view) {
  if (!bar.matches(".sent")) {
    const height = `${bar.getBoundingClientRect().height}px`;
    Object.assign(bar.style, { height, contain: "inline-size" });
    set(bar, { className: "sent", tabIndex: -1 }); // a bar that scrolls would be one more stop
    bar.querySelector("span:not(button *)")?.remove();
    bar.prepend(set(h("span"), { tabIndex: -1 }));
  }
  const [text, ...stops] = bar.children;
  text.replaceChildren(h("span", view));
  const onclick = () => {
    notify(`Nothing was sent, because the question is closed. ${text.textContent}`);
    text.focus({ preventScroll: true }); // so Tab and Enter, again and again, stay in this bar
  };
  for (const each of stops) {
    each.ariaLabel ??= each.textContent;
    each.ariaDescription = text.textContent;
    set(each, { textContent: "", ariaDisabled: "true", onclick });
  }
}

/** The console cannot show what an agent has left out. So the person must confirm that she knows this. */
export function consentFields(questions) {
  if (!questions.some(isCutByAgent)) return [];
  const box = set(h("input"), { type: "checkbox", name: "unseen", required: true });
  return [{ view: h("label.check", box, "I answer although I have not seen all arguments") }];
}

/** Why the agent asks again. */
export function refusalView(question) {
  if (!question.refusal) return null;
  const draft = draftFor(question);
  return h(
    "div.refusal",
    h("p.problem", "The agent has refused the last answer: ", refusalText(question)),
    draft && h("p.hint", "You had sent: ", plain(parseTyped(draft))),
  );
}

export function approversView({ approvers }) {
  const names = listIn(approvers).map((each, at) => [at > 0 && ", ", h("bdi.user", each)]);
  return names.length > 0 && h("p.hint", "Only these may answer: ", names);
}

export const askerOf = ({ agent, mail_address: address }) => agent || address || "The agent";

/** `more`: further lines at its end. */
export function questionView(question, send, refresh, more) {
  const end =
    "default" in question && !isSealed(question.question)
      ? `the answer is “${labelOf(question.default)}”`
      : "the question expires";
  return h(
    "section.verdict.warn",
    h("h2", askerOf(question), " asks"),
    h("div.question", wordingView(question)),
    refusalView(question),
    answerButtons(question, send, refresh),
    approversView(question),
    question.deadline_ms > 0 &&
      h("p.hint", `At ${timeText(question.deadline_ms)}, ${end}.`),
    more,
  );
}
