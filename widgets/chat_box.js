// The message box, and the queue of unread messages.

import { bdi, focusedIn, isEnter, isEscape, make, unsent } from "./dom.js";

const newRequest = () => `chat-${Date.now().toString(36)}-${Math.random().toString(36).slice(2, 12)}`;

export class Box {
  // `stop` is the Stop button, and `onSay` is called when the user sends a message.
  /** @param {ab.Send} send @param {HTMLButtonElement} stop @param {() => void} onSay */
  constructor(send, stop, onSay) {
    this.stop = stop;
    this.onSay = onSay;
    this.offersStop = false;
    this.isRevealed = false;
    /** @type {Partial<ab.Box>} */
    this.box = {};
    /** @type {{ text: string, request?: string }} */
    this.typed = { text: "" };
    this.send = send;
    this.field = make("textarea", { class: "ab-field", rows: 1, "aria-label": "message to the run" });
    this.first = make("button", { type: "button", onclick: () => this.say(this.box.mode) });
    this.later = make("button", { type: "button", onclick: () => this.say("follow_up") }, "Follow up");
    this.later.title = "The agent reads this after it has finished its answer.";
    this.line = make("div", { class: "ab-say" }, this.field, this.first, this.later, stop);
    this.over = make("div", { class: "ab-delivery" });
    this.error = make("div", { class: "ab-wrong", role: "alert", hidden: true });
    this.root = make("div", { class: "ab-bar ab-box", hidden: true }, this.line, this.over, this.error);
    this.field.addEventListener("keydown", (event) => this.onKey(event));
    this.field.addEventListener("input", () => this.edited());
  }

  // Edited text is a new message, with a new request id.
  edited() {
    this.typed = { text: this.field.value };
    if (this.typed.text) unsent().set(this.key, this.typed);
    else unsent().delete(this.key);
    this.grow();
  }

  // Show the unsent message of a run. If it has none, the text moves along from the try that the card showed before.
  /** @param {string} run */
  of(run) {
    const before = this.key;
    this.key = `message ${run}`;
    if (unsent().has(this.key)) {
      this.typed = unsent().get(this.key);
      this.field.value = this.typed.text;
    } else if (this.field.value) {
      unsent().delete(before);
      this.edited();
    }
  }

  // A message may have been stored although its reply was lost, as when the page was reloaded meanwhile.
  /** @param {ab.InputStatus[]} queue */
  clearIfStored(queue) {
    const isStored = queue.some(({ id }) => id === this.typed.request);
    if (isStored && !this.saying && this.error.hidden) this.clear(this.typed.text);
  }

  // Remove a message that has been stored, and keep what the user has typed after it.
  /** @param {string} text */
  clear(text) {
    if (this.field.value.startsWith(text)) this.field.setRangeText("", 0, text.length);
    this.edited();
    this.show(this.box);
  }

  // A box that contains text stays visible, whatever the state of the run. A focused one is not folded.
  /** @param {Partial<ab.Box>} box */
  show(box) {
    this.box = box;
    const steers = box.mode === "steer";
    this.field.placeholder = box.hint;
    this.first.textContent = steers ? "Steer" : "Send";
    this.first.title = steers ? "The agent reads this at its next turn. The tool calls of this turn still run." : "";
    this.first.classList.toggle("ab-primary", !box.second);
    this.isRevealed &&= box.only_if_typed;
    const isInUse = Boolean(this.field.value) || focusedIn(this.line) !== undefined;
    const isFolded = Boolean(box.only_if_typed) && !this.isRevealed && !isInUse;
    this.field.hidden = isFolded || (!box.mode && !this.field.value);
    this.stop.hidden = isFolded || !this.offersStop;
    this.first.hidden = this.field.hidden || !box.mode;
    this.later.hidden = this.field.hidden || !steers;
    this.line.hidden = Boolean(this.field.hidden && this.stop.hidden);
    this.over.textContent = box.mode ? "" : box.hint;
    this.over.hidden = !this.over.textContent;
    this.root.hidden = this.line.hidden && this.over.hidden;
    this.grow();
  }

  /** @param {boolean} offered */
  offerStop(offered) {
    this.offersStop = offered;
    this.show(this.box);
  }

  // Below a request, the box and Stop are among the further actions.
  /** @param {boolean} isRevealed */
  reveal(isRevealed) {
    this.isRevealed = isRevealed;
    this.show(this.box);
  }

  /** @param {KeyboardEvent} event */
  onKey(event) {
    if (isEnter(event) && !event.shiftKey && this.box?.mode) {
      event.preventDefault();
      this.say(this.box.mode);
    } else if (isEscape(event)) this.field.blur();
  }

  // Keep the text until it is stored. A retry reuses the request id, so the message is not duplicated.
  say(mode) {
    const text = this.field.value;
    this.field.focus(); // on the button, the user's next space would press it again
    if (!text.trim() || this.saying) return;
    this.typed.request ??= newRequest();
    unsent().set(this.key, this.typed);
    this.saying = true;
    this.fail();
    this.onSay();
    this.send({ type: "say", mode, text, request: this.typed.request }, (error) => {
      this.saying = false;
      if (error) this.fail(error);
      else this.clear(text);
    });
  }

  fail(error) {
    this.error.hidden = !error;
    this.error.textContent = error ? `✗ ${error}` : "";
  }

  grow() {
    this.field.style.height = "auto";
    if (this.field.value && this.field.scrollHeight > 0)
      this.field.style.height = `${Math.min(this.field.scrollHeight + 2, 160)}px`;
  }
}

export class Queue {
  /** @param {ab.Send} send */
  constructor(send) {
    this.send = send;
    this.root = make("div");
  }

  /** @param {ab.InputStatus[]} queue */
  show(queue) {
    this.root.replaceChildren(...queue.filter((input) => input.unread).map((input) => this.message(input)));
  }

  /** @param {ab.InputStatus} input */
  message(input) {
    const by = make("div", { class: input.by ? "ab-by" : "ab-spoken" }, bdi(input.by ?? "you"), ":");
    const state = `${input.mode.replace("_", "-")}, ${input.delivery} `;
    const delivery = make("div", { class: "ab-delivery" }, state, input.open ? this.withdraw(input) : "");
    const text = make("div", { class: "ab-text" }, input.text);
    return make("div", { class: `ab-entry ab-person ab-said ab-${input.mode}` }, by, text, delivery);
  }

  /** @param {ab.InputStatus} input */
  withdraw(input) {
    const title = "Withdraws the message if the agent has not read it yet.";
    const label = `Withdraw “${input.text.slice(0, 40)}”`;
    const button = make("button", { type: "button", class: "ab-withdraw", title, "aria-label": label }, "Withdraw");
    button.addEventListener("click", () => {
      this.send({ type: "withdraw", request: input.id }, (error) => {
        if (error) button.after(make("div", { class: "ab-wrong", role: "alert" }, `✗ ${error}`));
      });
    });
    return button;
  }
}
