// Pauses and resumes the delivery of a mailbox, and says why an agent gets no work.
import { noEffect } from "./conflicts.js";
import { askButton, notify } from "./dialog.js";
import { client } from "./session.js";
import { timeText, ZONE } from "./time.js";
import { ago, badge, h, link } from "./ui.js";

const FIELDS = [
  { label: "Reason (optional)", name: "reason" },
  { label: `Resume automatically at (${ZONE}; optional)`, name: "until", type: "datetime-local" },
];

const endOf = (pause) => (pause.until_ms ? timeText(pause.until_ms) : "somebody resumes it");

/** `agent`: an item of AGENT.DISCOVER with `pauses`. */
export const agentBadges = ({ status, exclusion, delivery_pause: pause }) =>
  [status, exclusion, pause && "paused"].filter(Boolean).map((each) => [" ", badge(each)]);

export function pauseLine({ delivery_pause: pause, pause_unknown: isUnknown }) {
  if (isUnknown) return h("p.hint", "Its mailbox did not respond, so it may be paused.");
  if (!pause) return null;
  const reason = pause.reason && `: ${pause.reason}`;
  return h("p.absence", `Delivery is paused until ${endOf(pause)}`, reason);
}

export const successorLine = ({ successor }) =>
  successor &&
  h(
    "p.absence",
    "Replaced by ",
    link(successor, ["agent", successor]),
    ". Tasks for this name do not go there.",
  );

/** Throws unless the mailbox still has the pause that was shown, or none if `shown` is undefined. */
async function checkPause(address, shown) {
  const { delivery_pause: pause } = await client.request(`MAILBOX.INFO.${address}`);
  if (JSON.stringify(pause) === JSON.stringify(shown)) return;
  if (!pause) throw noEffect("Somebody resumed the delivery first, or the pause has ended.");
  const reason = pause.reason && `: ${pause.reason}`;
  throw noEffect(`Meanwhile, somebody paused the delivery until ${endOf(pause)}${reason}.`);
}

/** `box`: the reply of MAILBOX.INFO. */
export function pauseButton(address, box, refresh) {
  if (box.delivery_pause || box.isPartial) return null;
  const pause = async ({ reason, until }) => {
    const end = until ? { until: Date.parse(until) / 1000 } : {};
    await checkPause(address, undefined);
    await client.request(`MAILBOX.PAUSE.${address}`, { reason, ...end });
    notify("Delivery paused.");
    refresh();
  };
  const text = "The mailbox still accepts work, but delivers none until you resume it.";
  return askButton("Pause delivery", text, "Pause delivery", pause, { fields: FIELDS });
}

export function pauseNotice(address, { delivery_pause: pause }, refresh) {
  if (!pause) return null;
  const resume = async () => {
    await checkPause(address, pause);
    await client.request(`MAILBOX.RESUME.${address}`);
    notify("Delivery resumed.");
    refresh();
  };
  return h(
    "section.verdict.warn",
    h("h2", "Delivery is paused"),
    h("p", pause.reason),
    h("p.hint", "Paused ", ago(pause.since_ms), `, until ${endOf(pause)}.`),
    askButton("Resume delivery", "Workers get the waiting work.", "Resume delivery", resume),
  );
}
