// Who has answered a question: the records that the broker makes. See docs/design/approvals.md.
import { timeText } from "./time.js";
import { h, section, table } from "./ui.js";

const timeOf = ({ time_ms: timeMs }) => timeText(timeMs);
const askerOf = ({ node, agent }) => (node ? `a subtask${agent ? ` in ${agent}` : ""}` : "this task");

/** The broker has authenticated the user. It has not checked the person whom that user names. */
export function authorView({ user, token_of: issuer, on_behalf_of: person, default: isDefault }) {
  if (isDefault) return "the default, at the deadline";
  const unknown = issuer ? ["a task token of ", h("bdi", issuer)] : "an anonymous client";
  return [
    user ? h("bdi.user", user) : unknown,
    person && [", who claims to answer for “", h("bdi", person), "” (not verified)"],
  ];
}

export const answeredView = (record) =>
  record?.time_ms > 0 && h("p.hint", "Answered by ", authorView(record), `, ${timeOf(record)}`);

/** `records`: the field `answers` of TASK.GET. */
export const answersView = (records = []) =>
  records.length > 0 &&
  section(
    "Answers",
    table(
      ["Question of", "Answered by", "#Time"],
      records.map((each) => [askerOf(each), h("span", authorView(each)), timeOf(each)]),
    ),
  );
