import { Chat, useChat } from "@ai-sdk/react";
import { generateId, getToolName, isToolUIPart } from "ai";
import { hasAnswers, Mq9ChatTransport } from "mq9/ai-sdk";
import { StrictMode } from "react";
import { createRoot } from "react-dom/client";

location.hash ||= generateId();
const id = location.hash.slice(1);
const transport = new Mq9ChatTransport({ api: "/api/chat" });
const chat = new Chat({
  id,
  transport,
  messages: await transport.history(id),
  sendAutomaticallyWhen: hasAnswers,
});

// A person must see what she approves, so invisible characters become codes.
const HIDDEN = /(?![\t\n])[\p{Cc}\p{Cf}\p{Zl}\p{Zp}\p{Default_Ignorable_Code_Point}]/gu;
const codeOf = (character) => `[U+${character.codePointAt(0).toString(16).toUpperCase()}]`;
const textOf = (value) => (typeof value === "string" ? value : JSON.stringify(value, null, 2));
const show = (value) => textOf(value)?.replace(HIDDEN, codeOf);
const isRounded = (value, { source }) => typeof value === "number" && String(value) !== source;
const keepDigits = (_key, value, context) =>
  isRounded(value, context) ? JSON.rawJSON(context.source) : value;
// The second click of a double click could meet the next question.
const once = (action) => (event) => event.detail < 2 && action();

function App() {
  const { messages, status, error, sendMessage, stop, regenerate } = useChat({
    chat,
    resume: true,
  });
  const isBusy = status === "submitted" || status === "streaming";
  function send(event) {
    event.preventDefault();
    if (isBusy) return;
    sendMessage({ text: event.target.elements.text.value });
    event.target.reset();
  }
  return (
    <>
      <main>
        <div role="log" aria-busy={isBusy}>
          {messages.map((message) => (
            <article key={message.id} className={message.role}>
              {message.parts.map((part, index) => (
                <Part key={index} part={part} canAnswer={!isBusy && message === messages.at(-1)} />
              ))}
              {message.metadata?.state === "canceled" && <small>Stopped</small>}
            </article>
          ))}
          {error && (
            <p role="alert">
              {error.message} <button onClick={() => regenerate()}>Retry</button>
            </p>
          )}
        </div>
      </main>
      <form id="composer" onSubmit={send}>
        <input
          name="text"
          aria-label="Message"
          placeholder="Message"
          autoComplete="off"
          autoFocus
          required
        />
        {isBusy ? (
          <button key="stop" type="button" onClick={stop}>
            Stop
          </button>
        ) : (
          <button>Send</button>
        )}
      </form>
    </>
  );
}

function Part({ part, canAnswer }) {
  if (part.type === "text")
    return (
      <p>
        <small>{part.providerMetadata?.mq9?.source}</small>
        {part.text}
      </p>
    );
  if (part.type === "reasoning")
    return (
      <details>
        <summary>Reasoning</summary>
        {part.text}
      </details>
    );
  if (!isToolUIPart(part)) return <pre>{show(part.data)}</pre>;
  const decide = (approved) => chat.addToolApprovalResponse({ id: part.approval.id, approved });
  const { cut, refusal, inputJson } = part.toolMetadata ?? {};
  const input = inputJson ? JSON.parse(inputJson, keepDigits) : part.input;
  return (
    <section className={part.state}>
      <b>{getToolName(part)}</b>
      <pre>{show(part.type === "tool-question" ? input.question : input)}</pre>
      {cut && <p role="alert">The agent has shortened these arguments. You do not see them all.</p>}
      {refusal && <p role="alert">The agent has refused the last answer: {show(refusal)}</p>}
      {part.state.startsWith("output") && (
        <output>
          {part.state === "output-denied" ? "Denied" : show(part.errorText ?? part.output)}
        </output>
      )}
      {canAnswer && part.state === "approval-requested" && (
        <div>
          <button onClick={once(() => decide(true))}>Approve</button>{" "}
          <button onClick={once(() => decide(false))}>Deny</button>
        </div>
      )}
      {canAnswer && part.state === "input-available" && !part.providerExecuted && (
        <Answer part={part} />
      )}
    </section>
  );
}

function Answer({ part }) {
  const { choices = [], type } = part.type === "tool-question" ? part.input : {};
  const answer = (output) =>
    chat.addToolOutput({ tool: getToolName(part), toolCallId: part.toolCallId, output });
  function submit(event) {
    event.preventDefault();
    const field = event.target.elements.answer;
    const text = field.value;
    const isJson = type && type !== "string";
    if (isJson && /\d{16}/.test(text.replace(/"(?:\\.|[^"\\])*"/g, ""))) {
      field.setCustomValidity("This page would round a number with so many digits.");
      return field.reportValidity();
    }
    try {
      answer(isJson ? JSON.parse(text) : text);
    } catch {
      answer(text); // the broker says what it expects
    }
  }
  const clearProblem = (event) => event.target.setCustomValidity("");
  if (choices.length)
    return choices.map((choice) => (
      <button key={show(choice)} onClick={once(() => answer(choice))}>
        {show(choice)}
      </button>
    ));
  return (
    <form onSubmit={submit}>
      <input name="answer" aria-label="Answer" required onInput={clearProblem} />
      <button>Answer</button>
    </form>
  );
}

createRoot(document.getElementById("app")).render(
  <StrictMode>
    <App />
  </StrictMode>,
);
