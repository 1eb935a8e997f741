/** A program forgets the agents that have ended, unless it needs their tokens. habits.js runs this. */

import assert from "node:assert/strict";
import { ownerToken } from "../dist/esm/agent-names.js";
import { connect } from "../dist/esm/index.js";
import { derivedAddresses, OwnAgents } from "../dist/esm/own-agents.js";

const KEY = "the agent key";
const agents = new OwnAgents(1);
const start = (name, key = KEY) => agents.add(name, `${name}~${ownerToken(key, name)}`, KEY);
const known = () => ["twice", "secret", "old", "new"].filter((name) => agents.has(name));

const release = start("twice");
start("twice")();
start("secret", "another key")();
start("old")();
const deadLetters = agents.complete("old.dead");
start("new")();
assert.deepEqual(known(), ["twice", "secret", "new"]);
assert(!agents.has("old.dead"));
assert.deepEqual(agents.withOwner({ name: "old" }), { name: "old" });
assert(derivedAddresses(KEY, "old.dead").includes(deadLetters));

agents.onMailboxRemoved("secret.dead"); // The broker can create it again, with the same token.
assert(agents.has("secret.dead"));
agents.onMailboxRemoved("secret");
release();
assert.deepEqual(known(), ["twice"]);

// The agent key gives the token of a forgotten agent for its card. A new name needs none.
const client = await connect();
const zebra = await client.agent("Forgotten Zebra");
await zebra.close();
await client.agentRegister({ name: zebra.name });
for (let number = 0; client.ownAgents.has(zebra.address); number++)
  client.ownAgents.add(`other${number}`, `other${number}`, "")();
await client.agentReport({ name: zebra.name, status: "busy" });
await client.agentUnregister(zebra.address);
await client.agentRegister({ name: "New Zebra" });
await client.agentUnregister(undefined, { name: "New Zebra" });
await client.close();
