// Agents, and a search that shows why it found them.
import { ALL_STATUSES } from "./agent.js";
import { agentViews } from "./flows.js";
import { agentBadges, pauseLine, successorLine } from "./pause.js";
import { client, searchForm } from "./session.js";
import { ago, badge, count, h, json, keyed, link, onOpen, plural, set } from "./ui.js";

const PAGE = 20;

export async function agents({ parts: [text = "", number = "1"] }) {
  const search = text ? { semantic: text, explain: true } : {};
  const found = await client.request("AGENT.DISCOVER", {
    ...search,
    status: ALL_STATUSES,
    pauses: true,
    limit: PAGE,
    page: Number(number),
  });
  return [
    h("h1", plural(found.total, "agent"), text && ` for “${text}”`),
    h(
      "div.bar",
      searchForm("agents", "What should the agent do?", "Find", text),
      agentViews("agents"),
    ),
    found.partial && h("p.hint", "Some brokers did not respond, so agents may be missing."),
    !found.total &&
      h(
        "p.empty",
        text ? "No agent matches. Try another description." : "No agent has registered yet.",
      ),
    !found.total &&
      !text && [
        h("p", "This command runs a Python function as an agent, which you can then try here:"),
        h("pre", "mq9 work FILE.py:FUNCTION"),
      ],
    h(
      "ul.agents",
      found.agents.map((agent) => keyed(agentView(agent, text), agent.name)),
    ),
    number * PAGE < found.total &&
      link("Next page", ["agents", text, Number(number) + 1], "button"),
  ];
}

function agentView(agent, text) {
  const registration = onOpen(h("details", h("summary", "Registration")), () => json(agent));
  const meter = set(h("meter"), { value: agent.score, "aria-label": "Match score" });
  const { skill, sentence, words = [] } = agent.match ?? {};
  return h(
    "li",
    link("Try it", ["agent", agent.name], "button"),
    h(
      "h2",
      link(agent.name, ["agent", agent.name]),
      agentBadges(agent),
      agent.imported === true && [" ", badge("imported")],
      text && h("span.score", meter, `${count(Math.round(agent.score * 100))} %`),
    ),
    pauseLine(agent),
    successorLine(agent),
    h("p.description", String(agent.description || "No description.").slice(0, 600)),
    agent.verified === true && h("p.signer", "Signed by ", h("b", agent.signer)),
    sentence && h("p.match", "Matched ", skill && h("b", skill, ": "), h("q", sentence)),
    words.length > 0 && h("p.match", "Matching words: ", words.join(", ")),
    h(
      "p.hint",
      link("Mailbox", ["mailbox", agent.mailbox]),
      ", ",
      link("tasks", ["tasks", agent.mailbox, "all"]),
      agent.last_seen > 0 && [", last seen ", ago(agent.last_seen * 1000)],
    ),
    registration,
  );
}
