// The buttons on the page of a task. Each request names the state that the page has shown, so the
// broker refuses it if somebody else has acted first.
import { isGivenUp, isUnsettled, unsettledSubtasks } from "./compensation.js";
import { actedFirst, changeSince, isGone, noEffect, signalSince } from "./conflicts.js";
import { askButton, notify } from "./dialog.js";
import { answerFields, answerIn } from "./questions.js";
import { client } from "./session.js";
import { ACTIONS, isOpen } from "./tasks.js";
import { keyed, linkTo } from "./ui.js";
import { isSealedMessage } from "./values.js";

// The errors that a change of the task can cause. If it has not changed, they stay as they are.
const CONFLICTS = ["TASK_CHANGED", "TASK_ENDED", "INVALID_REQUEST"];

export const isSealedTask = ({ input }) => Boolean(input) && isSealedMessage(input);

const sameEvent = (shown) => ({ if_generation: shown.generation });
// A task that is at work has events all the time, and stays the one that the person has meant.
// While brokers of an earlier release remain, a task has no `retries`, and the field is left out.
const sameTry = (shown) => ({ if_retries: shown.retries });

// For each of ACTIONS: its command, its condition, and its other fields.
const REQUESTS = {
  retry: ["RETRY", sameEvent, (values) => ({ from_step: JSON.parse(values.from_step ?? "null") })],
  resume: ["RESUME", sameEvent, () => ({})],
  accept: ["DECIDE", sameEvent, () => ({ decision: "accept" })],
  run: ["DECIDE", sameEvent, () => ({ decision: "run" })],
  cancel: ["CANCEL", sameTry, ({ reason }) => ({ reason })],
  delete: ["DELETE", sameEvent, () => ({})],
};

/** The buttons for one drawing of a task. `update` reads the task again. */
export class TaskActions {
  #address;
  #shown;
  #update;

  constructor(address, shown, update) {
    this.#address = address;
    this.#shown = shown;
    this.#update = update;
  }

  /** `rows`: the steps at which a retry can begin. */
  buttons(rows) {
    const shown = this.#shown;
    const suitable = ACTIONS.filter((each) => each.action in REQUESTS && each.suitable(shown));
    return [
      isOpen(shown) && !isSealedTask(shown) && this.#signalButton(),
      suitable.map((each) => this.#button(each, rows)),
    ];
  }

  /** The remedies for a compensation that has not succeeded. */
  remedies() {
    const shown = this.#shown;
    if (isOpen(shown) || shown.state === "completed" || shown.compensation === "open") return [];
    const canRunAgain = isGivenUp(shown) && shown.compensator;
    const canWaive = isUnsettled(shown) || unsettledSubtasks(shown).length > 0;
    const buttons = [canRunAgain && this.#compensateButton(), canWaive && this.#waiveButton()];
    return buttons.filter(Boolean);
  }

  #button({ action, one = "Delete task", text, participle, kind, fields = [] }, rows) {
    const [verb, conditionOf, fieldsOf] = REQUESTS[action];
    const condition = conditionOf(this.#shown);
    const send = async (values) => {
      await this.#send(verb, this.#shown, { ...condition, ...fieldsOf(values) });
      notify(`Task ${participle}.`);
      if (action === "delete") location.hash = linkTo("tasks", this.#address);
      else this.#update();
    };
    const hasStart = action === "retry" && rows.length > 0;
    const options = { kind, fields: hasStart ? [startField(this.#shown, rows)] : fields };
    return keyed(askButton(one, text, one, send, options), JSON.stringify([action, condition]));
  }

  #signalButton() {
    const shown = this.#shown;
    const awaited = shown.waiting?.signals ?? [];
    const [value, format] = answerFields([{}]);
    const fields = [
      { label: "Name", name: "name", value: awaited[0] ?? "", required: true },
      { ...value, label: "Value (default: true)", rows: 3, required: false },
      format,
    ];
    const send = async (values) => {
      const { name } = values;
      const json = values.answer ? answerIn(values) : "true";
      // A second signal would be kept for a later wait, which the person has not seen.
      const earlier = () => signalSince(this.#address, shown, name);
      const cause = await earlier().catch((failure) => {
        if (!isGone(failure)) throw failure;
      });
      if (cause) throw this.#refused(cause);
      const endsWait = awaited.includes(name) && shown.retries !== undefined;
      const head = JSON.stringify({ name, ...(endsWait ? sameEvent : sameTry)(shown) });
      await this.#send("SIGNAL", shown, `${head.slice(0, -1)},"value":${json}}`, earlier);
      notify("Signal sent.");
      this.#update();
    };
    const text = "The signal is buffered until the task waits for it.";
    const view = askButton("Send a signal", text, "Send the signal", send, { fields });
    return keyed(view, JSON.stringify(["signal", shown.retries, awaited]));
  }

  #compensateButton() {
    const { compensator } = this.#shown;
    const title = "Run the compensation again";
    const text = "Its finished steps are not repeated. After its success, you can retry the task.";
    const send = async () => {
      const cause = await this.#waiverSince();
      if (cause) throw this.#refused(cause);
      const change = () => this.#compensationChange();
      await this.#send("RETRY", compensator, sameEvent(compensator), change);
      notify("The compensation runs again.");
      this.#update();
    };
    const view = askButton(title, text, title, send, { kind: "primary" });
    return keyed(view, `compensate ${compensator.task} ${compensator.generation}`);
  }

  #waiveButton() {
    const shown = this.#shown;
    const title = "Waive the compensation";
    const text =
      "The work of this task and its subtasks stays as it is, and a retry repeats it, such as a " +
      "payment. Undo it by hand first if that is needed. Your name is recorded.";
    const send = async () => {
      const change = async () => (await this.#waiverSince()) ?? this.#compensationChange();
      await this.#send("DECIDE", shown, { decision: "waive", ...sameEvent(shown) }, change);
      notify("Compensation waived.");
      this.#update();
    };
    const view = askButton(title, text, title, send, { kind: "dangerous" });
    return keyed(view, `waive ${shown.generation}`);
  }

  async #waiverSince() {
    const { task, waivers: known = [] } = this.#shown;
    const request = { details: true, limit: 0 };
    const { waivers = [] } = await client.request(`TASK.GET.${this.#address}.${task}`, request);
    const waiver = waivers.find((each) => each.time_ms > (known.at(-1)?.time_ms ?? 0));
    return waiver ? actedFirst(waiver, "waived the compensation") : null;
  }

  async #compensationChange() {
    const { compensator } = this.#shown;
    return compensator && changeSince(this.#address, compensator, "the compensation task");
  }

  /** `explain` returns a cause that the events of the task do not show, or null. */
  async #send(verb, { task }, body, explain = async () => null) {
    try {
      await client.request(`TASK.${verb}.${this.#address}.${task}`, body);
    } catch (failure) {
      if (!CONFLICTS.includes(failure.code) && !isGone(failure)) throw failure;
      const cause =
        (await explain().catch(() => null)) ?? (await changeSince(this.#address, this.#shown));
      throw cause ? this.#refused(cause) : failure;
    }
  }

  #refused(cause) {
    this.#update();
    return noEffect(cause);
  }
}

/** Where a task that runs again begins. The values are JSON for `from_step`. */
function startField(shown, rows) {
  const label = ({ number, kind, name }) =>
    `#${number}: ${kind} ${isSealedTask(shown) ? "" : name} (repeats it and all later steps)`;
  const hasCompensation = shown.cleanup || shown.compensation; // It undoes the steps.
  const options = [
    ...(hasCompensation ? [] : [["Where it stopped", "null"]]),
    ["The beginning (repeats all steps)", '""'],
    ...rows.map((row) => [label(row), String(row.number)]),
  ];
  return { label: "Retry from", name: "from_step", kind: "select", options };
}
