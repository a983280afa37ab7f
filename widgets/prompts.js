// JupyterLab's input boxes in which a busy cell asks for an approval, or a call's debugger for a command
// (agentbook/book/waiting/front_end.py).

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

// A widget's messages wait until the cell ends, but our prompt reads the input channel meanwhile. So send a copy there.
// Return the message for the usual channel, with a token by which the kernel handles only one of the two.
/** @param {ab.Model} model @param {HTMLElement} el @param {ab.Request} message */
export function copyToPrompt(model, el, message) {
  const kernel = model.widget_manager?.kernel;
  const boxes = boxesIn(el.closest(".jp-Notebook"));
  // The box of a waiting cell is lost with the cell's outputs.
  const mayPrompt = () => waitingCards.has(model.get("key")) || boxes.filter(isOurs).some(isOpen);
  if (!kernel || !mayPrompt()) return message;
  const marked = { ...message, copy: `${Date.now()} ${Math.random()}` };
  kernel.sendInputReply({ status: "ok", value: "", widget: model.get("key"), message: marked }, {});
  return marked;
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
