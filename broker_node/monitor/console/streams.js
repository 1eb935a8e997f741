// What the pages about mailboxes show of a stream. Only JetStream clients write and delete its messages.
import { askButton } from "./dialog.js";
import { client } from "./session.js";
import { count, h, link, section, size, table } from "./ui.js";

const PREFIX = "$js."; // of the address of a stream
const KINDS = { __proto__: null, KV: "key-value bucket", OBJ: "object store" };

export const isStream = (address) => address.startsWith(PREFIX);
const kindOf = (name) => (name.includes("_") && KINDS[name.split("_")[0]]) || "stream";
const moreHint = (shown, total) =>
  total > shown && h("p.hint", `These are ${count(shown)} of ${count(total)}.`);

/** The streams that this user may read or manage. */
export async function streamList() {
  const { streams, total } = await client.jetstream("STREAM.LIST");
  const rows = streams.map(({ config, state }) => [
    link(config.name, ["mailbox", PREFIX + config.name]),
    kindOf(config.name),
    count(state.messages),
    size(state.bytes),
    count(state.consumer_count),
  ]);
  const columns = ["Stream", "Kind", "#Messages", "#Size", "#Consumers"];
  return [table(columns, rows, "No streams are visible to you."), moreHint(rows.length, total)];
}

/** The subjects and consumers of a stream, and the button that removes it. */
export async function streamFacts(address) {
  const name = address.slice(PREFIX.length);
  const [{ config }, { consumers, total }] = await Promise.all([
    client.jetstream(`STREAM.INFO.${name}`),
    client.jetstream(`CONSUMER.LIST.${name}`),
  ]);
  const rows = (consumers ?? []).map((each) => [
    each.name,
    count(each.num_pending),
    count(each.num_ack_pending),
  ]);
  const remove = async () => {
    await client.jetstream(`STREAM.DELETE.${name}`);
    location.hash = "#/streams";
  };
  const verb = `Remove the ${kindOf(name)}`;
  const columns = ["Consumer", "#Pending", "#In flight"];
  return [
    h(
      "p",
      `This ${kindOf(name)} stores ${[...(config.subjects ?? []), ...[config.mirror ?? config.sources ?? []].flat().map((origin) => `copies of ${origin.name}`)].join(", ")}`,
    ),
    config.description && h("p", config.description),
    h(
      "div.bar",
      askButton(verb, "Its messages and consumers are removed too.", verb, remove, {
        kind: "dangerous",
      }),
    ),
    section("Consumers", table(columns, rows, "No consumers."), moreHint(rows.length, total)),
  ];
}
