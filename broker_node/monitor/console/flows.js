// Which agents send tasks to which, how many, and how they end.
import { client } from "./session.js";
import { choice, count, h, link, plural, rounded, table } from "./ui.js";

const COLUMNS = [
  "From",
  "To",
  "#Per minute",
  "#Submitted",
  "#Completed",
  "#Failed",
  "#Rejected",
  "#Canceled",
];
const VIEWS = [
  ["Agents", ["agents"]],
  ["Who sends work to whom", ["flows"]],
];

export const agentViews = (current) => !client.tenant && choice("View", [current], VIEWS);

export async function flows() {
  const found = await client.request("TASK.FLOWS");
  const rows = found.flows
    .toSorted((one, other) => other.failed - one.failed || other.submitted - one.submitted)
    .map((each) => [
      endView(each.from),
      h("span", "→ ", endView(each.to)),
      rounded(each.per_minute),
      count(each.submitted),
      count(each.completed),
      each.failed
        ? link(count(each.failed), ["tasks", each.to.mail_address, "failed"], "problem")
        : "0",
      count(each.rejected),
      count(each.canceled),
    ]);
  return [
    h("h1", "Who sends work to whom"),
    agentViews("flows"),
    h(
      "p.hint",
      `Tasks in the last ${plural(Math.ceil(found.span_s / 60), "minute")}. `,
      found.partial && "The list is incomplete.",
    ),
    table(COLUMNS, rows, "No tasks were submitted."),
  ];
}

function endView({ mail_address: address, agent, user }) {
  if (address) return link(agent || address, ["tasks", address, "all"]);
  return user ? `user ${user}` : "applications";
}
