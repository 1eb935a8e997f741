// How many tasks match a search, their errors, and the buttons for all of them.
import { confirmForAll, lastReply, sum } from "./bulk.js";
import { forEach } from "./selection.js";
import { unless } from "./session.js";
import { ENDED } from "./states.js";
import { badge, button, count, h, keyed, Place, plural, table } from "./ui.js";

const GROUPS_SHOWN = 10;
const EXAMPLES_SHOWN = 3;

/** [[name, number], ...] with one entry for each name, the largest first. */
function merged(pairs) {
  const sums = [...Map.groupBy(pairs, ([name]) => name)].map(([name, same]) => [
    name,
    sum(same.map(([, number]) => number)),
  ]);
  return sums.sort(([, one], [, other]) => other - one);
}

/**
 * It fills itself later, because a count reads all tasks. `search` has `mailboxes()`, `filter`,
 * `scope`, `actions`, `groupLink(group)`, `refresh` and `isShown`.
 */
export function totalsView(search, follow) {
  const place = new Place(h("p.hint", "Counting…"));
  const update = async () => place.update(totalsOf(await countAll(search), search));
  update().catch((failure) =>
    place.update(h("p.hint", `Totals are unavailable: ${failure.message}`)),
  );
  follow(update);
  return place.element;
}

async function countAll({ mailboxes, filter, isShown }) {
  const replies = await forEach(await mailboxes(), async (address) => {
    const reply = await lastReply(`TASK.COUNT.${address}`, { filter }, { isWanted: isShown }).catch(
      unless("FORBIDDEN", "MAILBOX_NOT_FOUND"),
    );
    return { ...reply, address };
  });
  return replies.filter((each) => each.total);
}

function totalsOf(counts, search) {
  const states = merged(counts.flatMap((each) => Object.entries(each.states)));
  if (!states.length) return null;
  const addresses = counts.map((each) => each.address);
  const forAll = (action, which, narrower = {}) => {
    const filter = { ...search.filter, ...narrower };
    const error = narrower.error_group ? ` Only the error “${narrower.error_group}”.` : "";
    return button(
      `${action.verb} ${which}`,
      () => confirmForAll(action, { ...search, addresses, filter, scope: search.scope + error }),
      action.kind === "dangerous" ? action.kind : "",
    );
  };
  const present = states.map(([state]) => state);
  const hasPaused = counts.some((each) => each.paused);
  const retry = search.actions.find((each) => each.action === "retry");
  const retryGroup = (group) => forAll(retry, "these", { state: "failed", error_group: group });
  return [
    h(
      "div.bar",
      h("b", plural(sum(states.map(([, number]) => number)), "task")),
      states.length > 1 &&
        states.map(([state, number]) => h("span", count(number), " ", badge(state))),
      search.actions.map((action) =>
        setsFor(action.action, present, hasPaused).map((each) => forAll(action, ...each)),
      ),
    ),
    errorTable(counts, search.groupLink, retryGroup),
  ];
}

/** The buttons of an action: [[the end of its label, what it adds to the filter], ...]. */
function setsFor(action, present, hasPaused) {
  const among = (label, wanted) => {
    const state = present.filter((each) => wanted.includes(each));
    return state.length ? [[label, { state }]] : [];
  };
  // Somebody has stopped the canceled tasks on purpose, so they have their own button.
  if (action === "retry")
    return [...among("all failed", ["failed", "rejected"]), ...among("all canceled", ["canceled"])];
  if (action === "delete") return among("all", ENDED);
  if (action === "cancel") return present.every((each) => ENDED.includes(each)) ? [] : [["all"]];
  return hasPaused ? [["all"]] : []; // the other actions end a pause
}

function errorTable(counts, groupLink, retryGroup) {
  const errors = merged(
    counts.flatMap((each) => each.errors.map(({ group, count }) => [group, count])),
  );
  const examples = Map.groupBy(
    counts.flatMap((each) => Object.entries(each.examples ?? {})),
    ([group]) => group,
  );
  const textsOf = (group) => new Set(examples.get(group)?.flatMap(([, texts]) => texts));
  const isPartial = counts.some((each) => each.partial);
  const rows = errors
    .slice(0, GROUPS_SHOWN)
    .map(([group, number]) => [
      keyed(h("div", groupLink(group), differencesView([...textsOf(group)])), group),
      isPartial ? `at least ${count(number)}` : count(number),
      retryGroup(group),
    ]);
  return [
    rows.length > 0 && table(["Error", "#Failed", "#Action"], rows),
    errors.length > GROUPS_SHOWN && h("p.hint", "Only the most frequent errors are shown."),
  ];
}

/** Some texts of a group, in which the words are marked that not all of them have at that place. */
function differencesView(texts) {
  if (texts.length < 2) return null;
  const examples = texts.slice(0, EXAMPLES_SHOWN).map((text) => text.split(/(\s+)/));
  const isShared = (word, index) => examples.every((words) => words[index] === word);
  const marked = (word, index) => (isShared(word, index) ? word : h("mark", word));
  return h(
    "div.hint.differences",
    "The texts differ, for example:",
    examples.map((words) => h("div", words.map(marked))),
  );
}
