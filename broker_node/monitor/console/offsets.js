// How far the consumer groups of a cluster are. The meta service knows this also while a shard has no leader.
import { client, mailboxLink, namesHint, ownPage, page } from "./session.js";
import { choice, h, keyed, link, table } from "./ui.js";

const ROWS = 200; // with more, the rest is on the next page
const PRIORITIES = ["critical", "urgent", "normal", "low"];
const HINT =
  "A group has acknowledged all messages of a priority up to this id. The offsets can be a few seconds old. " +
  "A single server has no such list.";

async function read(slot, filter) {
  const query = `slot=${slot}&without_leader=${Number(filter === "leaderless")}`;
  const found = await (client.tenant ? ownPage(`offsets?${query}`) : page(`offsetz?${query}`));
  if (found.error) throw new Error(found.error);
  return found;
}

export async function offsets({ parts: [filter = "all", first = "0"] }) {
  const groups = [];
  let next = Number(first) || 0;
  while (next !== null && groups.length < ROWS) {
    const found = await read(next, filter);
    groups.push(...found.groups);
    next = found.next;
  }
  const rows = groups.map((each) => [
    keyed(h("span", mailboxLink(each)), `${each.id} ${each.group_id}`),
    each.group || `#${each.group_id}`,
    ...PRIORITIES.map((priority) => String(each.offsets[priority] ?? "–")),
    each.leader
      ? h("span.match", each.leader === "*" ? "available" : each.leader)
      : h("span.problem", "no leader"),
  ]);
  const filters = [
    ["All", ["offsets", "all"]],
    ["Without a leader", ["offsets", "leaderless"]],
  ];
  return [
    h("h1", "Consumer group offsets"),
    h("div.bar", choice("Shards", ["offsets", filter], filters)),
    h("p.hint", HINT),
    namesHint(groups),
    table(
      ["Mailbox", "Group", "#Critical", "#Urgent", "#Normal", "#Low", "Shard"],
      rows,
      "No group has an offset here.",
    ),
    next !== null && link("Next page", ["offsets", filter, next], "button"),
  ];
}
