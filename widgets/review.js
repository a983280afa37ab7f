// The buttons of the question whether a recorded answer still holds. `agentbook/views/reads.py` describes `Buttons`.

import { make } from "./dom.js";

const KEEP_ANSWER = "Stores your decision, so that the same results do not ask again.";
const ANSWER_AGAIN = "Answers again with the new results. Effects are not repeated.";
const ALLOW_HOST = "Lets every run of this book send its requests to that host again. Use it for traces and tokens.";

export class ReviewButtons {
  /** @param {(message: {type: string}) => void} send @param {string} keepLabel */
  constructor(send, keepLabel) {
    const button = (label, type, title) => {
      // After the first click of a double click, another button may be under the pointer.
      const onclick = (event) => event.detail > 1 || send({ type });
      return make("button", { type: "button", title, onclick }, label);
    };
    this.keep = button(keepLabel, "keep_answer", KEEP_ANSWER);
    this.update = button("Update", "update", ANSWER_AGAIN);
    this.allow = button("Allow", "allow_hosts", ALLOW_HOST);
    const group = { class: "ab-review", role: "group", "aria-label": "Decision", hidden: true };
    this.root = make("span", group, this.keep, this.update, this.allow);
  }

  /** @param {ab.Buttons | null | undefined} buttons */
  show(buttons) {
    this.root.hidden = !(buttons?.keep || buttons?.update || buttons?.allow);
    this.keep.hidden = !buttons?.keep;
    this.update.hidden = !buttons?.update;
    this.allow.hidden = !buttons?.allow;
    this.allow.textContent = buttons?.allow || "Allow";
  }
}
