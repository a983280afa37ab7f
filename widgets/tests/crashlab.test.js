import assert from "node:assert/strict";
import { test } from "node:test";
import { Model, newPage, show } from "./page.js";

test("the laboratory has its buttons while a later cell keeps the kernel from answering", async (context) => {
  const dom = newPage();
  context.after(() => dom.window.close());
  const { default: laboratory } = await import("../crashlab.js");
  const model = Object.assign(new Model(), { get: () => "one" });
  const state = { type: "state", part: "laboratory", status: "", counter: "Really started:", effects: "no effects" };
  laboratory.initialize({ model });
  model.tell({ type: "snapshot", part: "laboratory" });
  model.tell({ ...state, actions: ["kill"] });
  model.tell({ ...state, actions: ["kill", "continue"] });

  const { el } = show(laboratory, undefined, model);

  const buttons = [...el.querySelectorAll(".ab-controls button:not([hidden])")].map((button) => button.textContent);
  assert.deepEqual(buttons, ["Kill the process", "Continue"]);
});
