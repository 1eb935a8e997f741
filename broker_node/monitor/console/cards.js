// The questions of a page. A card never moves and never shows another question, so that a key or a
// tap cannot reach a question for which it was not meant. A closed one says what has become of it.
//
// An *item* is {address, question, send, more}: `send` takes the answer, and `more` ends the card.
import { steadily } from "./aim.js";
import { keyed } from "./merge.js";
import { askedAt, identityOf, outcomeView, questionsIn, readOutcome } from "./outcomes.js";
import { answerSubtask, answerTask, closeAnswers, hasDraft, LATE_CODES } from "./questions.js";
import { questionView, reportRefusal } from "./questions.js";
import { h } from "./ui.js";

/** The item for a question in the tree of a task in this mailbox. */
export const itemOf = (address, question, more = null) => ({
  address,
  question,
  send: (answer) => answerSubtask(address, question, question, answer),
  more,
});

/** The items for the page of a task; null if its tree is unknown. */
export function itemsInTree(address, { task }, tree) {
  if (!tree.length) return null;
  return questionsIn(task, tree).map((question) => {
    if (!question.id.startsWith(".")) return itemOf(address, question);
    // As in the task lists, the worker gets a text as text, and not as JSON.
    const send = (answer) => answerTask(address, { task, generation: askedAt(question) }, answer);
    return { address, question, send };
  });
}

class Card {
  isClosed = false;
  #item;
  #bar;
  #wasLate = false; // an answer from this card came after the question had closed

  constructor(item, onAnswered) {
    const send = async (answer) => {
      try {
        await item.send(answer);
      } catch (failure) {
        this.#wasLate = LATE_CODES.includes(failure.code);
        throw failure;
      } finally {
        setTimeout(onAnswered); // after the bar has reported the reply
      }
    };
    this.#item = item;
    this.element = questionView(item.question, send, () => {}, item.more);
    this.#bar = this.element.querySelector(".answers");
    keyed(this.element, `${item.question.task} ${item.question.id}`);
  }

  /** Close the card, unless its question is open and only missing in a list that is cut. */
  async check() {
    const outcome = await readOutcome(this.#item.address, this.#item.question);
    if (!outcome) return;
    this.isClosed = true;
    this.element.classList.add("closed");
    this.element.querySelector(".question")?.classList.replace("question", "past-question");
    closeAnswers(this.#bar, [this.#wasLate && "Your answer had no effect. ", outcomeView(outcome)]);
  }
}

export class Cards {
  element = h("div.cards");
  #cards = new Map(); // by `identityOf`

  get hasClosed() {
    return this.#cards.values().some((card) => card.isClosed);
  }

  /** `items`: all open questions, or null if they are unknown. New ones are added at the end. */
  async update(items) {
    if (!items) return;
    const open = new Map(items.map((item) => [identityOf(item.question), item]));
    for (const [identity, item] of open) if (!this.#cards.has(identity)) this.#add(identity, item);
    const missing = [...this.#cards].filter(([each, card]) => !open.has(each) && !card.isClosed);
    // After a failure, the next update tries again.
    await Promise.allSettled(missing.map(([, card]) => card.check()));
  }

  /** Only on request of the person, because the other cards move. */
  removeClosed() {
    for (const [identity, card] of this.#cards) {
      if (!card.isClosed) continue;
      card.element.remove();
      this.#cards.delete(identity);
    }
  }

  #add(identity, item) {
    if (hasDraft(item.question)) reportRefusal(item.question);
    const card = new Card(item, () => card.check().catch(() => {})); // `update` tries again
    this.#cards.set(identity, card);
    if (this.element.isConnected) steadily(() => this.element.append(card.element));
    else this.element.append(card.element);
  }
}
