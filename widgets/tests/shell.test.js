import assert from "node:assert/strict";
import { test } from "node:test";
import { CopiesForPrompt, closeStalePrompts } from "../prompts.js";
import { keep } from "../shell.js";
import { Model, newPage } from "./page.js";

// Returns the number of views that the script adds to a page of Voilà, whose manager makes `views` once it has restored.
async function viewsAdded(views) {
  const dom = newPage();
  document.body.dataset.voila = "voila";
  document.body.innerHTML = '<div class="jp-OutputArea-child"><div class="agentbook-of-one"></div></div>';
  const timers = [];
  window.setTimeout = (wake) => timers.push(wake);
  const passTime = () => {
    timers.splice(0).forEach((wake) => wake());
    return new Promise(setImmediate);
  };
  const inner = { id: "one", views: {} };
  const model = Object.assign(new Model(), { get: () => "one" });
  Object.assign(model.widget_manager, { restoredStatus: false, has_model: () => true, get_model: async () => inner });

  keep(model);
  await passTime();
  model.widget_manager.restoredStatus = true;
  inner.views = views;
  await passTime();

  const added = document.body.children.length - 1;
  dom.window.close();
  return added;
}

test("in Voilà, a card shows itself if the widget manager has given up", async () => {
  assert.equal(await viewsAdded({}), 1);
});

test("in Voilà, a card that the widget manager shows late is not shown twice", async () => {
  assert.equal(await viewsAdded({ first: {} }), 0);
});

test("the input box of a withdrawn prompt closes while its cell runs, and the next one stays", () => {
  const dom = newPage();
  const box = '<div><div class="jp-Stdin"><pre class="jp-Stdin-prompt">agentbook: Approve?</pre></div></div>';
  const outputs = `<span class="agentbook-withdrawn"></span>${box}`;
  document.body.innerHTML = `<div class="jp-Notebook"><div class="jp-Cell"><div class="jp-InputPrompt">[*]:</div>${outputs}</div></div>`;
  const cell = document.querySelector(".jp-Cell");

  closeStalePrompts({}, cell);
  assert.equal(cell.querySelector(".jp-Stdin").hidden, true);
  cell.insertAdjacentHTML("beforeend", box);
  closeStalePrompts({}, cell);

  assert.deepEqual(
    [...cell.querySelectorAll(".jp-Stdin")].map(({ hidden }) => hidden),
    [true, false],
  );
  dom.window.close();
});

test("a click just before a busy cell prompts is copied to that prompt, and never to the user's own", () => {
  const dom = newPage();
  document.body.innerHTML =
    '<div class="jp-Notebook"><div class="jp-Cell"><p class="jp-InputPrompt">[*]</p></div></div>';
  const cell = document.querySelector(".jp-Cell");
  const copied = [];
  const kernel = { status: "busy", sendInputReply: ({ message }) => copied.push(message) };
  const copies = new CopiesForPrompt({ get: () => "one", widget_manager: { kernel } }, cell);
  const prompt = (text) => {
    cell.insertAdjacentHTML("beforeend", `<div class="jp-Stdin"><pre class="jp-Stdin-prompt">${text}</pre></div>`);
    copies.flush();
  };

  const sent = copies.add({ type: "approve" });
  prompt("Your name:");
  assert.deepEqual(copied, []);
  prompt("agentbook: Approve?");
  copies.flush();

  assert.deepEqual(copied, [sent]);
  dom.window.close();
});
