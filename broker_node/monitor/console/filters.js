// The filters of a task list: their form, their meaning, and the line that names them.
// All of them are in the URL, and each link changes only the one that it is about.
import { ASKING, ENDED, OPEN } from "./states.js";
import { timeText, ZONE } from "./time.js";
import { choice, h, link, linkTo, set } from "./ui.js";

// For each tab: the text of its link, the states of its tasks, and the text if it is empty.
const TABS = {
  __proto__: null,
  asking: ["Input required", ASKING, "No tasks need input."],
  failed: ["Failed", ["failed"], "No failed tasks."],
  open: ["Open", OPEN, "No open tasks."],
  all: ["All", [...OPEN, ...ENDED], "No tasks."],
};
// The fields of the search: the label, the type of the input, and an addition to the label.
const FIELDS = {
  __proto__: null,
  id: ["msg_id or task id", "search"],
  tags: ["Tags", "search"],
  error: ["Error contains", "search"],
  waiting: ["State or waiting reason", "search", "signal, paused, …"],
  warnings: ["With replay warnings", "checkbox"],
  agent: ["Agent", "search"],
  worker: ["Worker", "search", "its whole name"],
  key: ["Fair key", "search"],
  since: ["Changed after", "datetime-local", ZONE],
  until: ["Changed before", "datetime-local", ZONE],
};
const SUMMARY = "Search by id, tag, error, state, warnings, time, agent, worker or key";

export class Filters {
  #values; // by name, as the person has typed them
  #tab;
  #isTabChosen;

  /** The arguments are the parts of the URL. An empty `address` stands for all mailboxes. */
  constructor(address, tab, query) {
    const isInForce = ([name, value]) =>
      value.trim() && name !== "state" && !(address && name === "agent");
    this.address = address;
    this.#values = Object.fromEntries([...new URLSearchParams(query)].filter(isInForce));
    this.#isTabChosen = tab in TABS;
    const defaultTab = address || this.isSearch ? "all" : "asking";
    this.#tab = this.#isTabChosen ? tab : defaultTab;
  }

  get isSearch() {
    return Object.keys(this.#values).length > 0;
  }

  get agent() {
    return this.#values.agent?.normalize();
  }

  /** The filter of TASK.COUNT. No task matches if its `state` is empty. */
  get forBroker() {
    const { agent: _, since, until, warnings, waiting, ...others } = this.#values;
    const words = waiting?.trim().toLowerCase().split(/[\s_-]+/);
    const state = words?.join("-");
    const named = state === "open" ? OPEN : TABS.all[1].filter((each) => each === state);
    return {
      ...others,
      ...(since && { since: Date.parse(since) }),
      ...(until && { until: Date.parse(until) }),
      ...(warnings && { warnings: true }),
      ...(words && !named.length && { waiting: words.join("_") }),
      state: TABS[this.#tab][1].filter((each) => !named.length || named.includes(each)),
    };
  }

  /**
   * The parts of a link to this list with another tab, or other values. An empty value is removed.
   */
  parts(changes = {}, tab = this.#tab) {
    const values = Object.entries({ ...this.#values, ...changes }).filter(([, value]) => value);
    return ["tasks", this.address, tab, new URLSearchParams(values)];
  }

  tabs() {
    const options = Object.entries(TABS).map(([tab, [text]]) => [text, this.parts({}, tab)]);
    return choice("State", this.parts(), options);
  }

  /** What stands in place of an empty list. */
  get emptyText() {
    if (!this.isSearch) return TABS[this.#tab][2];
    const wider = this.#tab !== "all" && link("Search in all states", this.parts({}, "all"));
    return ["No matching tasks. ", wider];
  }

  form() {
    const names = Object.keys(FIELDS).filter((name) => !this.address || name !== "agent");
    const onsubmit = (event) => {
      event.preventDefault();
      const typed = new FormData(event.target);
      const changes = Object.fromEntries(names.map((name) => [name, typed.get(name)?.trim()]));
      location.hash = linkTo(...this.parts(changes, this.#isTabChosen ? this.#tab : "all"));
    };
    const fields = names.map((name) => this.#field(name));
    const form = set(h("form", fields, h("button", "Search")), { onsubmit });
    return set(h("details.filters", h("summary", SUMMARY), form), { open: this.isSearch });
  }

  #field(name) {
    const [label, type, addition] = FIELDS[name];
    const value = this.#values[name] ?? "";
    const content = type === "checkbox" ? { checked: Boolean(value) } : { value };
    const input = set(h("input"), { name, type, ...content });
    return h("label", label, addition && ` (${addition})`, input);
  }

  /** [[text, the name of its value], ...]. The tab has no name. */
  get #inForce() {
    const values = Object.entries(this.#values).map((each) => [describe(...each), each[0]]);
    return this.#tab === "all" ? values : [[`State: ${TABS[this.#tab][0]}`], ...values];
  }

  /** The filters as a sentence. */
  get text() {
    return `Filters: ${this.#inForce.map(([text]) => text).join("; ") || "none"}.`;
  }

  /** The filters, each with a link that removes only this one. */
  view() {
    const items = this.#inForce.map(([text, name], index) => [
      index > 0 && "; ",
      h("b", text),
      name && [" ", this.#removal(name, text)],
    ]);
    return h("p.hint.in-force", "Filters: ", items.length ? items : "none");
  }

  #removal(name, text) {
    const parts = this.parts({ [name]: "" });
    if (name === "error_group") return link("Show all errors", parts);
    return set(link("Remove", parts), { "aria-label": `Remove the filter ${text}` });
  }
}

function describe(name, value) {
  if (name === "error_group") return `Error group: ${value}`;
  const [label, type] = FIELDS[name] ?? [name];
  if (type === "checkbox") return label;
  return `${label}: ${type === "datetime-local" ? timeText(Date.parse(value)) : value}`;
}
