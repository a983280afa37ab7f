// Editable values, as `agentbook/views/chat/forms.py` describes them: the arguments of an approval, and "Edit and fork".

import { bdi, isEscape, isField, make, viewName } from "./dom.js";

// Return a field's row, and `changed`, which returns what the user has typed, or undefined if that is the old value.
/** @param {ab.FormField} field */
export function formField({ label, text, is_json: isJson, hint, choices }) {
  const options = [...new Set([...choices, text])].map((choice) => make("option", { value: choice }, choice));
  const control =
    choices.length > 0 ? make("select", {}, ...options) : make("textarea", { rows: 1, spellcheck: "false" });
  control.className = `ab-field${isJson ? " ab-json" : ""}`;
  control.setAttribute("aria-label", label);
  control.value = text;
  const initial = control.value; // a text area normalizes line breaks
  const changed = () => (control.value === initial ? undefined : control.value);
  const row = make(
    "label",
    { class: "ab-form-row" },
    bdi(label),
    control,
    hint ? make("span", { class: "ab-dim" }, hint) : undefined,
  );
  return { row, control, changed };
}

const FORK_NOTE =
  "A fork repeats the run with this change. It asks the model, and holds new calls that have effects. " +
  "If you change nothing, this call is made again.";

// The "Edit and fork" `button` of a call, and its `form`. The button's label is in the style sheet, so that it is not
// copied with a message.
export class Forker {
  edits = new Map(); // whether the tab is the request -> the text of its form, until the user cancels

  /** @param {string} position @param {ab.Send} send */
  constructor(position, send) {
    /** @type {ab.Send} */
    this.send = (message, done) => send({ position, tab: this.tab, ...message }, done);
    const onclick = (event) => {
      if (event.detail > 1) return; // the second click of a double click
      if (this.form.hidden) this.open();
      else this.close();
    };
    const labelled = { "aria-label": "Edit and fork", "aria-expanded": "false" };
    this.button = make("button", { type: "button", class: "ab-fork", ...labelled, onclick });
    this.form = make("div", { class: "ab-forking", hidden: true });
    this.form.addEventListener("keydown", (event) => isEscape(event) && this.close());
  }

  // The form edits what the panel shows: the instructions on a request, and the call's outcome on every other tab.
  /** @param {string} tab */
  follow(tab) {
    const wasRequest = this.tab === "request";
    const isRequest = tab === "request";
    this.tab = tab;
    if (isRequest !== wasRequest && !this.form.hidden) this.open();
  }

  open() {
    this.form.hidden = false;
    this.button.setAttribute("aria-expanded", true);
    this.form.replaceChildren(dim("Loading…"));
    const done = (error, reply) => {
      if (this.awaited !== done) return;
      if (error) this.form.replaceChildren(wrong(error));
      else this.show(reply);
    };
    this.awaited = done;
    this.send({ type: "edit" }, done);
  }

  close() {
    this.form.hidden = true;
    this.button.setAttribute("aria-expanded", false);
    this.button.focus();
  }

  /** @param {ab.Reply} reply */
  show({ field, refusal }) {
    const editor = field && formField(field);
    const isRequest = this.tab === "request";
    if (editor && this.edits.has(isRequest)) editor.control.value = this.edits.get(isRequest);
    editor?.row.addEventListener("input", () => this.edits.set(isRequest, editor.control.value));
    const request = viewName(); // a repeated request opens the same fork
    let sending = false;
    const onclick = () => {
      if (sending) return;
      sending = true;
      this.form.querySelector(".ab-wrong")?.remove();
      this.send({ type: "fork", request, value: editor?.changed() }, (error) => {
        sending = false;
        if (error) this.form.append(wrong(error));
      });
    };
    const fork = make("button", { type: "button", class: "ab-primary", onclick }, "Fork");
    const discard = () => {
      this.edits.delete(isRequest);
      this.close();
    };
    const cancel = make("button", { type: "button", onclick: discard }, "Cancel");
    if (editor) this.form.replaceChildren(editor.row, fork, cancel, dim(FORK_NOTE));
    else this.form.replaceChildren(fork, cancel, dim(`The fork makes this call again. ${refusal}`));
    // Behind a running cell, the reply comes late, and the user may be typing elsewhere by then.
    if (!isField(this.form.getRootNode().activeElement)) editor?.control.focus();
  }
}

const AGAIN_NOTE = "This starts a new try with your current code, which makes this call again.";
const EFFECT_NOTE = "The call runs for real, even if an earlier try has had its effect.";

// The "Run it again" `button` of a model request or a reused call. For a call with an effect, its `form` asks first.
export class Repeater {
  /** @param {string} position @param {ab.Send} send */
  constructor(position, send) {
    this.send = (done) => send({ type: "run_again", position }, done);
    const onclick = (event) => {
      if (event.detail > 1) return; // the second click of a double click
      if (this.kind === "effect") this.ask();
      else this.start();
    };
    this.button = make("button", { type: "button", title: AGAIN_NOTE, hidden: true, onclick }, "Run it again");
    this.form = make("div", { class: "ab-forking", hidden: true });
  }

  /** @param {ab.Reply["again"]} kind */
  offer(kind) {
    this.kind = kind;
    this.button.hidden = !kind;
    if (!kind) this.form.hidden = true;
  }

  ask() {
    const confirm = make(
      "button",
      { type: "button", class: "ab-primary", onclick: (event) => event.detail > 1 || this.start() },
      "Run it for real",
    );
    const cancel = make("button", { type: "button", onclick: () => this.close() }, "Cancel");
    this.form.replaceChildren(confirm, cancel, dim(`${EFFECT_NOTE} ${AGAIN_NOTE}`));
    this.form.hidden = false;
    cancel.focus(); // a repeated key must not confirm
  }

  close() {
    this.form.hidden = true;
    this.button.focus();
  }

  start() {
    if (this.sending) return;
    this.sending = true;
    this.send((error) => {
      this.sending = false;
      this.form.replaceChildren(error ? wrong(error) : "");
      this.form.hidden = !error;
    });
  }
}

const dim = (text) => make("span", { class: "ab-dim" }, text);
const wrong = (error) => make("div", { class: "ab-wrong", role: "alert" }, `✗ ${error}`);
