import assert from "node:assert/strict";
import { afterEach, beforeEach, test } from "node:test";
import { Model, drawn, newPage, press } from "./page.js";

let dashboard;
let age;
let dom;
let close;

beforeEach(async () => {
  dom = newPage();
  ({ default: dashboard } = await import("../dashboard.js"));
  ({ age } = await import("../age.js"));
});

afterEach(() => {
  close?.();
  dom.window.close();
});

const settled = () => new Promise((resolve) => setTimeout(resolve, 0));
const line = (run, more = {}) => ({
  run,
  name: run,
  agent: "billing",
  status: "running",
  status_label: "● running",
  created: new Date().toISOString(),
  turns: 1,
  detail: "",
  asked: "",
  asks: [],
  ...more,
});
const runs = (lines, more = {}) => ({
  type: "runs",
  lines,
  order: lines.map((one) => one.run),
  more: 0,
  halts: [],
  headline: "1 running",
  how_to_prune: "",
  alarm: "",
  ...more,
});

async function open(lines, more = {}, model = new Model()) {
  const el = document.createElement("div");
  document.body.append(el);
  close = dashboard.render({ model, el });
  const { type, ...rest } = runs(lines, more);
  model.tell({ type: "snapshot", id: model.last("snapshot").id, dashboard: rest });
  await drawn();
  return { model, el };
}

const shown = (el) => [...el.querySelectorAll(".ab-run")].map((button) => button.textContent);

test("a view asks for a snapshot and shows a line for each run", async () => {
  const { el } = await open([line("a", { turns: 1200, tokens: 34567, detail: "until noon" }), line("b")]);
  assert.deepEqual(shown(el), ["a", "b"]);
  assert.match(el.querySelector(".ab-line").textContent, /billing● running until noonnow1,20034,567/);
});

test("a change makes that line anew and no other, and keeps the focus", async () => {
  const { model, el } = await open([line("a"), line("b")]);
  const [first, second] = el.querySelectorAll(".ab-line");
  second.querySelector("button").focus();
  model.tell(
    runs([line("b", { status: "completed", status_label: "✓ completed" })], {
      order: ["a", "b"],
      headline: "1 completed",
    }),
  );
  await drawn();
  assert.equal(el.querySelectorAll(".ab-line")[0], first);
  assert.match(el.querySelectorAll(".ab-line")[1].textContent, /✓ completed/);
  assert.equal(document.activeElement.title, "b");
  assert.match(el.querySelector(".ab-top").textContent, /1 completed/);
});

test("the dashboard says how to prune the book", async () => {
  const { el } = await open([line("a")], { how_to_prune: "To prune the book: agentbook control purge" });
  assert.match(el.querySelector(".ab-prune").textContent, /agentbook control purge/);
});

test("new runs come first and old ones go", async () => {
  const { model, el } = await open([line("a"), line("b")]);
  model.tell(runs([line("c")], { order: ["c", "a"], more: 1 }));
  await drawn();
  assert.deepEqual(shown(el), ["c", "a"]);
  const more = el.querySelector(".ab-bar button");
  assert.equal(more.textContent, "Show more (1 row hidden)");
  more.click();
  assert.ok(model.last("more"));
});

test("choosing a run opens its card below its line and again shuts it", async () => {
  const { model, el } = await open([line("a"), line("b")]);
  el.querySelector('[title="a"]').click();
  const request = model.last("open");
  assert.equal(request.run, "a");
  assert.match(el.querySelector(".ab-below:not([hidden])").textContent, /Loading/);
  model.tell({ type: "opened", id: request.id, model: "m1" });
  await settled();
  const below = el.querySelector(".ab-line").nextSibling;
  assert.equal(below.textContent, "timeline of m1");
  assert.equal(el.querySelector('[title="a"]').getAttribute("aria-expanded"), "true");
  // It stays while its line changes.
  model.tell(runs([line("a", { turns: 2 })], { order: ["a", "b"] }));
  await drawn();
  assert.equal(el.querySelector(".ab-line").nextSibling.textContent, "timeline of m1");
  assert.equal(el.querySelector('[title="a"]').getAttribute("aria-expanded"), "true");
  el.querySelector('[title="a"]').click();
  assert.equal(model.removed, 1);
  assert.equal(below.isConnected, false);
});

test("a card that comes after its run was shut is not shown", async () => {
  const { model, el } = await open([line("a")]);
  el.querySelector(".ab-run").click();
  const { id } = model.last("open");
  el.querySelector(".ab-run").click();
  model.tell({ type: "opened", id, model: "m1" });
  await settled();
  assert.equal(el.querySelectorAll(".ab-below:not([hidden])").length, 0);
});

test("where no card can be shown the line says which magic shows it", async () => {
  const model = new Model();
  model.widget_manager = undefined;
  const { el } = await open([line("a")], {}, model);
  el.querySelector(".ab-run").click();
  model.tell({ type: "opened", id: model.last("open").id, model: "m1" });
  await settled();
  assert.match(el.querySelector(".ab-below").textContent, /Run %chat a in a cell/);
});

test("an error is said where it belongs", async () => {
  const { model, el } = await open([line("a")]);
  el.querySelector(".ab-run").click();
  model.tell({ type: "error", id: model.last("open").id, message: "there is no run" });
  assert.match(el.querySelector(".ab-below").textContent, /there is no run/);
  model.tell({ type: "error", id: model.last("snapshot").id, message: "no book" });
  assert.match(el.querySelector(".ab-top").textContent, /no book/);
});

test("what people and models chose reaches the page as text only", async () => {
  const attack = '<img src=x onerror="alert(1)"><script>1</script>';
  const { el } = await open(
    [line(attack, { agent: attack, title: attack, detail: attack, asked: attack, answer: attack })],
    { headline: attack },
  );
  assert.equal(el.querySelectorAll("img, script").length, 0);
  assert.equal(shown(el)[0], attack);
});

test("arrows walk the runs and no key reaches the notebook", async () => {
  const { el } = await open([line("a"), line("b")]);
  let reached = 0;
  el.addEventListener("keydown", () => (reached += 1));
  el.querySelector(".ab-run").focus();
  press(document.activeElement, "ArrowDown");
  assert.equal(document.activeElement.title, "b");
  for (const key of ["d", "d", "a", "Escape", "Enter"]) press(document.activeElement, key);
  assert.equal(reached, 0);
});

test("an answer goes to its run, and what was typed outlives a change and a refusal", async () => {
  const buttons = [{ label: "Answer", message: { type: "answer" }, form: { field: "Your answer", is_open: true } }];
  const asks = [{ kind: "question", subject: "size", title: "Which size?", buttons }];
  const { model, el } = await open([line("a", { asks }), line("b", { asks })]);
  const field = el.querySelectorAll(".ab-field")[1];
  field.value = "XL";
  model.tell(runs([line("b", { asks, tokens: 5 })]));
  await drawn();
  press(field, "Enter");
  const { id, run, text } = model.last("answer");
  assert.deepEqual([run, text], ["b", "XL"]);
  model.tell({ type: "error", id, message: "too late" });
  assert.match(el.querySelector(".ab-ask [role=alert]").textContent, /too late/);
  assert.deepEqual([...el.querySelectorAll(".ab-field")], [field]);
});

test("a run's requests say how long the oldest has waited", async () => {
  const ask = (minutes) => ({
    kind: "question",
    subject: `q${minutes}`,
    title: "?",
    buttons: [],
    since: new Date(Date.now() - minutes * 60_000).toISOString(),
  });
  const { el } = await open([line("a", { asks: [ask(2), ask(7)] })]);
  assert.match(el.querySelector(".ab-waited").textContent, /7 min/);
});

test("ages are in their largest unit and do not count single seconds", () => {
  const ago = (seconds) => age(new Date(0).toISOString(), seconds * 1000);
  assert.deepEqual([3, 12, 19, 61, 3700, 90_000].map(ago), ["now", "10 s", "15 s", "1 min", "1 h", "1 d"]);
});

test("closing leaves nothing behind", async () => {
  const { model, el } = await open([line("a")]);
  close();
  close = undefined;
  assert.equal(model.heard.size, 0);
  assert.equal(el.children.length, 0);
});

test("a search shows its progress, and says that nothing matches only at its end", async () => {
  const { model, el } = await open([line("a")]);
  const tools = el.querySelector(".ab-filter");
  tools.querySelector("input").value = "new";
  model.tell(runs([], { text: "old" }));
  await drawn();
  assert.doesNotMatch(tools.textContent, /No run matches/);
  model.tell(runs([], { text: "new", progress: { text: "Searching: 1 of 4 runs", fraction: 0.25 } }));
  await drawn();
  assert.match(tools.querySelector("label:not([hidden])").textContent, /1 of 4 runs/);
  assert.doesNotMatch(tools.textContent, /No run matches/);
  model.tell(runs([], { text: "new" }));
  await drawn();
  assert.match(tools.textContent, /No run matches/);
  assert.ok(tools.querySelector("label").hidden);
});
