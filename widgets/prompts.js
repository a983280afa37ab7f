// JupyterLab's input boxes in which a busy cell asks for an approval, or a call's debugger for a command
// (agentbook/book/runtime/front_end.py).

import { isField, targetOf } from "./dom.js";
import { waitingCards } from "./waiting_cell.js";

// The kernel puts this into a cell whose prompt is no longer needed, because a card has replied.
const WITHDRAWN = ".agentbook-withdrawn";

const boxesIn = (node) => [...(node?.querySelectorAll(".jp-Stdin:not([hidden])") ?? [])];
const isOurs = (box) => box.querySelector(".jp-Stdin-prompt")?.textContent.startsWith("agentbook: ");

function isOpen(box) {
  const cell = box.closest(".jp-Cell");
  const isRunning = cell.querySelector(".jp-InputPrompt")?.textContent.includes("*");
  return isRunning && boxesIn(cell).at(-1) === box && !cell.querySelector(WITHDRAWN);
}

// A widget's messages wait until the cell ends, but our prompt reads the input channel meanwhile. So send copies there.
export class CopiesForPrompt {
  /** @param {ab.Model} model @param {HTMLElement} el */
  constructor(model, el) {
    this.model = model;
    this.el = el;
    this.kernel = model.widget_manager?.kernel;
    this.unsent = [];
  }

  // Return the message for the usual channel, with a token by which the kernel handles only one of the two.
  /** @param {ab.Request} message */
  add(message) {
    if (!this.kernel || !(this.isRead() || this.kernel.status === "busy")) return message;
    const marked = { ...message, copy: `${Date.now()} ${Math.random()}` };
    this.unsent.push(marked);
    this.flush();
    return marked;
  }

  // Call this regularly, because a card shows a question a moment before the cell prompts for it.
  flush() {
    if (!this.unsent.length) return;
    if (this.isRead()) {
      for (const message of this.unsent.splice(0)) {
        this.kernel.sendInputReply({ status: "ok", value: "", widget: this.model.get("key"), message }, {});
      }
    } else if (this.kernel.status !== "busy") this.unsent = [];
  }

  // The box of a waiting cell is lost with the cell's outputs.
  isRead() {
    const boxes = boxesIn(this.el.closest(".jp-Notebook"));
    return waitingCards.has(this.model.get("key")) || boxes.filter(isOurs).some(isOpen);
  }
}

// JupyterLab focuses a new input box, where the rest of a sentence that the user is typing would answer the prompt.
/** @param {HTMLElement} root */
export function keepFocusFromPrompts(root) {
  let known = []; // the boxes that existed when the field got the focus, to which only the user can have moved it
  root.addEventListener("focusin", () => (known = boxesIn(document)));
  root.addEventListener("focusout", (event) => {
    const field = /** @type {HTMLInputElement} */ (targetOf(event));
    const box = /** @type {Element | null} */ (event.relatedTarget)?.closest(".jp-Stdin");
    if (!box || known.includes(box) || !isField(field)) return;
    known.push(box);
    if (isOurs(box) || field.value) field.focus();
  });
}

// A kernel cannot withdraw a prompt that was answered elsewhere, and JupyterLab runs no cell while one is pending.
/** @param {ab.Kernel} kernel @param {HTMLElement} el */
export function closeStalePrompts(kernel, el) {
  const notebook = el.closest(".jp-Notebook");
  const boxes = boxesIn(notebook);
  const stale = boxes.filter((box) => isOurs(box) && !isOpen(box));
  notebook?.querySelectorAll(WITHDRAWN).forEach((mark) => mark.remove()); // or it would close the cell's next prompt
  for (const box of stale) {
    box.hidden = true;
    box.parentElement.style.display = "none";
  }
  if (stale.length && !boxes.some(isOpen)) kernel.removeInputGuard?.();
}
