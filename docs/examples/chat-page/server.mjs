// Serves a chat page for one agent: node server.mjs AGENT [PORT]

import { readFile } from "node:fs/promises";
import { createServer } from "node:http";
import { Readable } from "node:stream";
import { pipeline } from "node:stream/promises";
import { build } from "esbuild";
import { connect } from "mq9";
import { chatHandler } from "mq9/ai-sdk";

const [agent = "support", port = 3000] = process.argv.slice(2);
const client = await connect();

// A real application checks the login here, and keeps the session of each chat in its database.
const sessions = new Map();
async function session(_request, chatId) {
  if (!sessions.has(chatId))
    sessions.set(chatId, await client.mailboxCreate(undefined, { ttlMs: 86_400_000 }));
  return sessions.get(chatId);
}
const chat = chatHandler({ client, agent, session });

// The rest is what a web framework does for you.
const bundle = await build({
  entryPoints: ["chat.jsx"],
  bundle: true,
  format: "esm",
  jsx: "automatic",
  write: false,
});
const files = new Map([
  ["/", [await readFile("index.html"), "text/html"]],
  ["/chat.js", [bundle.outputFiles[0].text, "text/javascript"]],
]);

function route(incoming) {
  const { url, method, headers } = incoming;
  if (url === "/api/chat" && method === "POST") {
    return chat(
      new Request(`http://localhost${url}`, { method, headers, body: incoming, duplex: "half" }),
    );
  }
  const [content, type] = files.get(url) ?? [];
  return content
    ? new Response(content, { headers: { "Content-Type": type } })
    : new Response("Not found", { status: 404 });
}

const server = createServer(async (incoming, outgoing) => {
  const response = await route(incoming);
  outgoing.writeHead(response.status, Object.fromEntries(response.headers));
  await pipeline(Readable.fromWeb(response.body), outgoing).catch(() => {}); // the page has gone
});
server.listen(port, "127.0.0.1", () => console.log(`http://127.0.0.1:${server.address().port}/`));
