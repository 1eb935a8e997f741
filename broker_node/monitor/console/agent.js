// The page of one agent: its card, a form that gives it a task, and its latest tasks.
import { fieldView, formValues, notify, submitForm } from "./dialog.js";
import { keepTyped } from "./drafts.js";
import { jsonText } from "./json.js";
import { agentBadges, pauseButton, pauseLine, pauseNotice, successorLine } from "./pause.js";
import { answerFields, answerIn, typedPayload } from "./questions.js";
import { isObject } from "./schema.js";
import { client, unless } from "./session.js";
import { stateBadge } from "./tasks.js";
import { ago, button, facts, h, keyed, link, linkTo, section, set, table } from "./ui.js";

export const ALL_STATUSES = ["any", "stopped"];
const ABSENT = ["offline", "stopped", "unavailable", "down"];
const TASKS_MAX = 10;
const SKILLS_MAX = 50;
const EXAMPLES_MAX = 4;

const listOf = (value) => [value ?? []].flat();
const isText = (value) => typeof value === "string" && value !== "";
const cut = (text, length) => (text.length > length ? `${text.slice(0, length)}…` : text);

export async function agent({ parts: [name = ""], refresh }) {
  const request = { name, status: ALL_STATUSES, pauses: true };
  const { agents } = await client.request("AGENT.DISCOVER", request);
  const found = agents.find((each) => each.name === name);
  if (!found) throw new Error(`No agent has the name “${name}”. It may have expired.`);
  const card = { ...found, ...found.agent_card };
  const skills = listOf(card.skills ?? card.tools).filter(Boolean);
  const tags = listOf(card.tags).filter(isText);
  const box = await client
    .request(`MAILBOX.INFO.${found.mailbox}`)
    .catch(unless("MAILBOX_NOT_FOUND", "FORBIDDEN"));
  return [
    h(
      "div.bar.heading",
      h("h1", found.name, agentBadges(found)),
      box && pauseButton(found.mailbox, box, refresh),
    ),
    box ? pauseNotice(found.mailbox, box, refresh) : pauseLine(found),
    successorLine(found),
    h("p.description", found.description || "No description."),
    facts([
      ["Mailbox", link(found.mailbox, ["mailbox", found.mailbox])],
      ["Last seen", found.last_seen > 0 && ago(found.last_seen * 1000)],
      ["Instances", found.instances],
      ["Tags", tags.join(", ")],
      ["Signed by", found.signer],
    ]),
    section("Try it", h("p.absence", absenceText(found)), taskForm(found, skills)),
    section("Latest tasks", await latestTasks(found.mailbox)),
    skills.length > 0 && section("Skills", skillsView(skills)),
  ];
}

/** Why a task for this agent may wait. */
function absenceText({ imported, exclusion, status }) {
  if (imported) return "This card was imported. A task waits unless a worker reads its mailbox.";
  if (exclusion || !ABSENT.includes(status)) return "";
  return `This agent is ${status}. A task waits in its mailbox until the agent runs again.`;
}

function taskForm(found, skills) {
  const schema = [found.inputSchema, found.input_schema, found.mq9_input_schema].find(isObject);
  const [text, format] = answerFields([{ schema }], "Input");
  const options = ["normal", "critical", "urgent", "low"];
  const priority = { label: "Priority", name: "priority", kind: "select", options };
  const problem = set(h("p.problem"), { role: "alert" });
  const submit = h("button.primary", "Submit the task");
  const examples = skills.flatMap((each) => listOf(each.examples)).filter(isText);
  const exampleButton = (example) =>
    button(cut(example, 60), () => set(form.answer, { value: example }).focus());
  const form = h(
    "form.try",
    fieldView({ ...text, rows: 4, required: false }),
    !schema &&
      examples.length > 0 &&
      h("div.bar", h("span.hint", "Examples"), examples.slice(0, EXAMPLES_MAX).map(exampleButton)),
    problem,
    h("div.bar", fieldView(format), fieldView(priority), submit),
  );
  keepTyped(form, [text, format, priority], ["task for", found.mailbox, schema]);
  const msgIds = new Map(); // by the values of the form, so that a retry opens no second task
  const send = async () => {
    const values = formValues(form, [text]);
    const key = JSON.stringify(values);
    if (!msgIds.has(key)) msgIds.set(key, newMsgId());
    await submitTask(found.mailbox, values, msgIds.get(key));
  };
  form.onsubmit = (event) => {
    event.preventDefault();
    submitForm(submit, problem, send);
  };
  form.onkeydown = ({ key, ctrlKey, metaKey }) => {
    if (key === "Enter" && (ctrlKey || metaKey)) submit.click();
  };
  return keyed(form, jsonText([found.mailbox, schema ?? null]));
}

const newMsgId = () => `console-${crypto.getRandomValues(new BigUint64Array(1))[0].toString(36)}`;

async function submitTask(address, values, msgId) {
  const [type, payload] = typedPayload(answerIn(values));
  const reply = await client.request(`MSG.SEND.${address}`, payload, {
    "mq9-task": "new",
    "mq9-msg-id": msgId,
    "mq9-priority": values.priority,
    "mq9-type": type,
  });
  if (reply.task) location.hash = linkTo("task", address, reply.task);
  else notify("The content policy quarantined the task for review.");
}

async function latestTasks(address) {
  const reply = await client
    .request(`TASK.LIST.${address}`, { limit: TASKS_MAX, why: true })
    .catch(unless("MAILBOX_NOT_FOUND", "FORBIDDEN")); // a private mailbox looks like a missing one
  if (!reply)
    return h("p.hint", "Its mailbox does not exist yet, or you need another login to read it.");
  const rows = reply.tasks.map((each) => [
    link(cut(each.input_preview || each.task, 80), ["task", address, each.task]),
    stateBadge(each),
    ago(each.updated_ms),
  ]);
  return [
    table(["Task", "State", "#Changed"], rows, "This agent has no tasks yet."),
    rows.length > 0 && link("All its tasks", ["tasks", address, "all"], "button"),
  ];
}

function skillsView(skills) {
  const rows = skills
    .slice(0, SKILLS_MAX)
    .map((each) => [
      h("span.name", [each, each.name, each.id, each.function?.name].find(isText)),
      h("span.explanation", cut([each.description, "–"].find(isText), 300)),
    ]);
  return [
    table(["Skill", "Description"], rows),
    skills.length > SKILLS_MAX && h("p.hint", `These are ${SKILLS_MAX} of ${skills.length}.`),
  ];
}
