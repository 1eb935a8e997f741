// The questions of agents, and answers that keep their type. Within this file, an answer is JSON text.
import { labelOf, plain, schemaField } from "./form.js";
import { jsonText } from "./json.js";
import { askButton, client, notify } from "./session.js";
import { ASKING } from "./states.js";
import { button, h, set } from "./ui.js";
import { isSealed, SEALED } from "./values.js";

export const isAsking = ({ state }) => ASKING.includes(state);
const IS_VALUE = /^\s*(true\s*$|false\s*$|[[{])/;
const AUTOMATIC = "text; but true, false, {…} and […] as JSON";

const choicesOf = ({ choices, type, schema }) =>
  choices ?? ((type ?? schema?.type) === "boolean" ? [true, false] : null);
export const questionText = ({ question }) =>
  isSealed(question) ? SEALED : plain(question ?? "The agent is waiting.");

/** The question in the latest event of a task, in the form that TASK.TREE has. */
export const questionIn = ({ events, reason }) => ({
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

/** The fields of a dialog for one answer to all these questions. */
export function answerFields(questions, label = "Answer") {
  const isAlike =
    new Set(questions.map((each) => jsonText([each.choices, each.type, each.schema]))).size === 1;
  const question = isAlike ? questions[0] : {};
  const field = {
    label: question.type ? `${label} (${question.type})` : label,
    name: "answer",
    required: true,
  };
  const format = (value) => ({ name: "format", type: "hidden", value });
  const options = choicesOf(question)?.map((each) => [labelOf(each), jsonText(each)]);
  if (options) return [{ ...field, kind: "select", options: ["", ...options] }, format("JSON")];
  if (question.schema) {
    const preset = questions.length === 1 ? question.default : undefined;
    return [schemaField(question.schema, label, preset), format("JSON")];
  }
  const text = {
    ...field,
    kind: "textarea",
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

/** A button for each choice. An agent that names neither choices nor a type gets Yes, No, or any other answer. */
export function answerButtons(question, send, refresh) {
  if (isSealed(question.question)) return null;
  const run = async (answer) => {
    await send(answer).finally(refresh);
    notify("Answer sent.");
  };
  const choose = (value) =>
    button(labelOf(value), () => run(jsonText(value)).catch((failure) => notify(failure.message)));
  const choices = choicesOf(question);
  const options = { fields: answerFields([question]) };
  return h(
    "div.bar.answers",
    (choices ?? (question.type || question.schema ? [] : [true, false])).map(choose),
    !choices &&
      askButton(
        "Answer",
        questionText(question),
        "Send the answer",
        (values) => run(answerIn(values)),
        options,
      ),
  );
}

export function questionView(question, send, refresh) {
  const end =
    "default" in question && !isSealed(question.question)
      ? `the answer is “${labelOf(question.default)}”`
      : "the question expires";
  return h(
    "section.verdict.warn",
    h("h2", question.agent || question.mail_address || "The agent", " asks"),
    set(h("p.question", questionText(question)), { tabIndex: 0 }),
    answerButtons(question, send, refresh),
    question.deadline_ms > 0 &&
      h("p.hint", `At ${new Date(question.deadline_ms).toLocaleString()}, ${end}.`),
  );
}
