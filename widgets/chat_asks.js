// What waits for a person: an unknown outcome, an approval, a question, a bound, a parked run. Each is a card with its answers.

import { make, unsent } from "./dom.js";

const TOOLBARS = 100; // px at the top of a notebook's window

const HAPPENED = {
  label: "It happened…", ask: "what it returned: JSON, or plain text; empty for nothing", go: "Record that it happened",
  message: (text) => ({ type: "resolve", outcome: "happened", text }),
};
const RUN_IT = {
  label: "It did not happen: run it", said: "It is started again, under the same key.", go: "Run it",
  message: () => ({ type: "resolve", outcome: "did_not_happen" }),
};
const FAILED = {
  label: "It failed…", ask: "how it failed", go: "Record that it failed",
  message: (text) => ({ type: "resolve", outcome: "failed", text }),
};
const RAISE = {
  label: "Raise it…", ask: "how much it may spend in all", go: "Raise it, and go on",
  message: (text) => ({ type: "raise", text }),
};
const DENY = {
  label: "Deny…", ask: "why, if you like: the model reads it", go: "Deny",
  message: (text) => ({ type: "deny", text }),
};

export class Asks {
  // `send` sends a message, and calls back once it is done or failed.
  constructor(send) {
    this.send = send;
    this.cards = new Map(); // key -> { said, node }
    this.root = make("div", { class: "ab-asks", "aria-live": "polite" });
  }

  show(asks) {
    const kept = new Map();
    for (const ask of asks) {
      const key = `${ask.kind} ${ask.subject}`;
      const said = JSON.stringify(ask);
      const held = this.cards.get(key);
      // A card that says the same stays as it is: somebody may be writing in it.
      kept.set(key, held?.said === said ? held : { said, node: this.card(ask) });
    }
    for (const [key, { node }] of this.cards) if (kept.get(key)?.node !== node) node.remove();
    [...kept.values()].forEach(({ node }, at) => {
      if (this.root.children[at] !== node) this.root.insertBefore(node, this.root.children[at] ?? null);
    });
    if (kept.size > 0 && this.cards.size === 0) this.reveal();
    this.cards = kept;
  }

  // Who reads the timeline under a question, as after Run All, would not see it come. Nobody else is scrolled.
  reveal() {
    const below = this.root.closest(".agentbook-chat")?.querySelector(":scope > details[open]");
    if (below?.getBoundingClientRect().bottom > window.innerHeight / 3 && this.root.getBoundingClientRect().top < TOOLBARS) {
      this.root.scrollIntoView({ block: "center" });
    }
  }

  card(ask) {
    const title = make("b", { class: "ab-text" }, ask.title);
    const detail = ask.detail ? make("div", { class: "ab-text" }, ask.detail) : undefined;
    const answers = make("div", { class: "ab-answers" });
    const card = make("div", { class: `ab-ask ab-ask-${ask.kind}`, role: "group", tabindex: -1, "aria-label": ask.title }, title, detail, answers);
    if (ask.kind !== "unreadable") this.choices(ask, answers);
    return card;
  }

  choices(ask, answers) {
    const now = (label, message) => make("button", { type: "button", onclick: () => this.go(ask, answers, message) }, label);
    const later = (form) => make("button", { type: "button", onclick: () => this.form(ask, answers, form) }, form.label);
    if (ask.kind === "halt") answers.replaceChildren(later(HAPPENED), later(RUN_IT), later(FAILED));
    else if (ask.kind === "approval") answers.replaceChildren(now("Approve", { type: "approve" }), later(DENY));
    else if (ask.kind === "budget") answers.replaceChildren(later(RAISE));
    else if (ask.kind === "bound") answers.replaceChildren(later({ ...RAISE, ask: `the new ${ask.subject}` }));
    else if (ask.kind === "suspended") answers.replaceChildren(now("Go on with it here", { type: "resume" }));
    else if (ask.kind === "parked") {
      const resume = now("Resume, with the code as it is now", { type: "resume" });
      answers.replaceChildren(resume, now("Begin the round again, as a new attempt", { type: "retry" }));
    } else if (ask.choices.length > 0) {
      answers.replaceChildren(...ask.choices.map(([label, value]) => now(label, { type: "answer", value })));
    } else {
      const field = this.field(ask, `Your answer${ask.wanted ? ` (${ask.wanted})` : ""}`);
      const act = () => this.go(ask, answers, { type: "answer", text: field.value });
      field.addEventListener("keydown", (event) => event.key === "Enter" && !event.isComposing && act());
      answers.replaceChildren(field, make("button", { type: "button", onclick: act }, "Answer"));
    }
    // Of a call that nobody saw end, no answer is the likely one.
    if (ask.kind !== "halt") answers.querySelector("button").classList.add("ab-main");
  }

  key(ask) {
    return `${this.run} ${ask.subject} ${ask.title}`;
  }

  field(ask, label) {
    const field = make("input", { type: "text", class: "ab-field", placeholder: label, "aria-label": label });
    field.value = unsent().get(this.key(ask))?.[label] ?? "";
    field.addEventListener("input", () => unsent().set(this.key(ask), { [label]: field.value }));
    return field;
  }

  form(ask, answers, { ask: label, said, go, message }) {
    const field = label ? this.field(ask, label) : undefined;
    const act = () => this.go(ask, answers, message(field?.value ?? ""));
    const back = () => {
      this.choices(ask, answers);
      answers.querySelector("button")?.focus();
    };
    field?.addEventListener("keydown", (event) => {
      if (event.key === "Enter" && !event.isComposing) act();
      if (event.key === "Escape") back();
    });
    const button = make("button", { type: "button", class: "ab-main", onclick: act }, go);
    answers.replaceChildren(field ?? make("span", { class: "ab-dim" }, said), button, make("button", { type: "button", onclick: back }, "back"));
    (field ?? button).focus();
  }

  go(ask, answers, message) {
    if (answers.querySelector('[aria-disabled="true"]')) return;
    // Not `disabled`, which would take the focus away.
    const wait = (waits) => answers.querySelectorAll("button").forEach((each) => each.setAttribute("aria-disabled", waits));
    wait(true);
    answers.querySelector(".ab-wrong")?.remove();
    this.send({ subject: ask.subject, ...(ask.since && { since: ask.since }), ...message }, (wrong) => {
      wait(false);
      if (wrong) answers.append(make("div", { class: "ab-wrong", role: "alert" }, `✗ ${wrong}`));
      else unsent().delete(this.key(ask));
    });
  }
}
