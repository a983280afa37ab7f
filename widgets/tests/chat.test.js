import assert from "node:assert/strict";
import { afterEach, beforeEach, test } from "node:test";
import { Model, newPage, press, read } from "./page.js";

const HOSTILE = "<img src=x onerror=\"window.hacked='image'\">";

let chat;
let dom;

beforeEach(async () => {
  dom = newPage();
  ({ default: chat } = await import("../card.js"));
});

afterEach(() => dom.window.close());

class ChatModel extends Model {
  key = "one";
  get = (name) => ({ run: "order-42", key: this.key })[name];
}

function open(changes = {}, model = new ChatModel()) {
  const el = document.createElement("div");
  document.body.append(el);
  const close = chat.render({ model, el });
  const snapshot = read("chat");
  Object.assign(snapshot.chat, changes);
  model.tell({ ...snapshot, id: model.last("snapshot").id });
  return { model, el, close };
}

const button = (el, text) => [...el.querySelectorAll("button")].find((one) => one.textContent === text);
const write = (el, text) => {
  const field = el.querySelector("textarea");
  field.value = text;
  field.dispatchEvent(new dom.window.Event("input"));
  return field;
};
const pause = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
// As `agentbook/views/chat/buttons.py` describes them.
const offer = (label, type, more = {}) => ({ answer: type, label, message: { type }, ...more });
const resolving = (label, outcome, form, more = {}) =>
  offer(label, outcome, { message: { type: "resolve", outcome }, form, ...more });
const halt = {
  kind: "halt",
  subject: "order-42.agent.1.2",
  title: "refund may or may not have happened.",
  detail: "Look.",
  buttons: [
    resolving("It happened…", "happened", { confirm: "Record it", field: "Return value" }),
    resolving("It did not happen: run it…", "did_not_happen", { confirm: "Run it" }, { may_repeat: true }),
    resolving("It failed…", "failed", { confirm: "Record it", field: "Error message" }, { is_further: true }),
  ],
};
const entry = (seq, text, more = {}) => {
  const html = `<div><div class="ab-text">${text}</div></div>`;
  return { id: String(seq), parent: null, after: null, kind: "agent", position: null, html, ...more };
};
const inOrder = (...entries) => entries.map((each, at) => ({ ...each, after: entries[at - 1]?.id ?? each.after }));
const texts = (el) => [...el.querySelectorAll(".ab-text")].map((one) => one.textContent);
const row = (seq, text) => {
  const html = `<div><details class="ab-opens"><summary>${text}</summary><pre>preview</pre></details></div>`;
  return entry(seq, "", { kind: "call", position: `1.${seq}`, html });
};
const toggled = (el) => new Promise((resolve) => el.querySelector(".ab-opens").addEventListener("toggle", resolve));

test("the graph is requested only while its tab is open, also by the arrow keys", () => {
  const { model, el } = open();
  assert.equal(model.sent.length, 1);
  press(button(el, "Chat"), "ArrowLeft");
  button(el, "Chat").click();
  button(el, "Graph").click();
  assert.deepEqual(
    model.sent.slice(1).map(({ part, type }) => `${part} ${type}`),
    ["graph snapshot", "graph hide", "graph snapshot"],
  );
  assert.equal(el.querySelector(".ab-tab:not([hidden])").getAttribute("aria-label"), "Graph");
});

test("what a model, a tool or a person wrote is text", () => {
  const asks = [{ ...halt, title: HOSTILE, detail: HOSTILE }];
  const queue = [
    {
      id: "r",
      mode: "steer",
      text: HOSTILE,
      state: "queued",
      sign: "⋯",
      delivery: HOSTILE,
      by: HOSTILE,
      open: true,
      unread: true,
    },
  ];
  const entries = [entry(1, `${HOSTILE}<a href="javascript:go()" onclick="go()">a</a>`)];
  const { model, el } = open({ asks, queue, entries, box: { mode: "steer", hint: HOSTILE } });
  model.tell({ type: "draft", draft: { id: "agent", text: HOSTILE }, at: 0 });
  model.tell({
    type: "frame",
    frame: { title: HOSTILE, state: HOSTILE, lead: HOSTILE, news: HOSTILE, summary: HOSTILE },
  });
  assert.equal(el.querySelectorAll("[src], [onerror], [href], [onclick]").length, 0);
  assert.equal(dom.window.hacked, undefined);
  assert.ok(el.textContent.includes(HOSTILE));
});

test("an entry replaces the one of its id, and stands after the one that it names", () => {
  const { model, el } = open({ entries: inOrder(entry(5, "five"), entry(9, "nine")) });
  model.tell({ type: "entry", entry: entry(12, "twelve", { after: "5" }) });
  model.tell({ type: "entry", entry: entry(5, "five, again") });
  assert.deepEqual(texts(el), ["five, again", "twelve", "nine"]);
});

test("rows move into a counted line, which opens only if the reader has opened one of them", () => {
  const html =
    '<div><details class="ab-counted"><summary>2 calls</summary><div class="ab-inside"></div></details></div>';
  for (const isReading of [false, true]) {
    const { model, el } = open({ entries: inOrder(row(2, "a"), row(3, "b")) });
    el.querySelector(".ab-opens").open = isReading;
    model.tell({ type: "entry", entry: entry(1, "", { kind: "stretch", html }) });
    for (const each of inOrder(row(2, "a"), row(3, "b")))
      model.tell({ type: "entry", entry: { ...each, parent: "1" } });
    model.tell({ type: "entry", entry: entry(1, "", { kind: "stretch", html: html.replace("2 calls", "two calls") }) });
    assert.deepEqual(
      [...el.querySelectorAll(".ab-inside summary")].map((one) => one.textContent),
      ["a", "b"],
    );
    assert.equal(el.querySelector(".ab-counted").open, isReading);
  }
});

test("a request has one main action, and More shows the others and the message box", () => {
  const buttons = [
    offer("Resume with the current code", "resume"),
    offer("Retry the turn", "retry", { is_further: true }),
  ];
  const asks = [{ ...halt, kind: "error", buttons }];
  const { model, el } = open({ asks, box: { mode: "steer", hint: "", only_if_typed: true } });
  model.tell({ type: "frame", frame: { ...read("chat").chat.frame, stop: true } });
  const offered = () =>
    [...el.querySelectorAll(".ab-ask button, .ab-box button")]
      .filter((one) => !one.closest("[hidden]"))
      .map((one) => one.textContent);
  assert.deepEqual(offered(), ["Resume with the current code", "More"]);
  button(el, "More").click();
  assert.deepEqual(offered(), ["Resume with the current code", "More", "Retry the turn", "Steer", "Follow up", "Stop"]);
});

test("a call that the reader opened stays open when it changes, and when the page reconnects", async () => {
  const { model, el } = open({ entries: [row(2, "running")] });
  el.querySelector(".ab-opens").open = true;
  model.tell({ type: "entry", entry: row(2, "ran") });
  await toggled(el);
  const { chat: parts } = read("chat");
  model.tell({ type: "snapshot", chat: { ...parts, entries: [row(2, "ran")] }, hidden: 0, drafts: [] });
  assert.match(el.querySelector("[open] .ab-pane").textContent, /^preview/);
});

test("a panel loads when its call opens, and keeps only harmless markup", async () => {
  const { model, el } = open({ entries: inOrder(row(2, "ran"), row(3, "ran")) });
  el.querySelector(".ab-opens").open = true;
  await toggled(el);
  assert.deepEqual(
    model.sent.filter(({ type }) => type === "panel").map(({ position }) => position),
    ["1.2"],
  );
  const png = "data:image/png;base64,AAAA";
  const html = `${HOSTILE}<img src="data:image/svg+xml;base64,AAAA"><svg onload="go()"></svg><img src="${png}" onload="go()">`;
  model.tell({
    type: "panel",
    id: model.last("panel").id,
    tabs: [
      ["result", "Result", html],
      ["printed", "Printed", "<pre>hi</pre>"],
    ],
  });
  assert.equal(el.querySelector(".ab-pane").innerHTML, `<img><img><svg></svg><img src="${png}">`);
  press(el.querySelector(".ab-panel [role=tab]"), "ArrowRight");
  assert.equal(
    el.querySelector(".ab-panel [aria-selected=true]").textContent + el.querySelector(".ab-pane").textContent,
    "Printedhi",
  );
});

test("text that comes is put together, said twice does no harm, and a gap is shown", () => {
  const { model, el } = open();
  const piece = (text, at) => model.tell({ type: "draft", draft: { id: "agent", text }, at });
  const shown = () => el.querySelector(".ab-drafts").textContent;
  piece("I could ", 0);
  piece("not 🙂 ", 8);
  piece("not 🙂 ", 8);
  assert.equal(shown(), "I could not 🙂 ");
  piece("tell", 15);
  assert.equal(shown(), "I could not 🙂 tell");
  piece("later", 40);
  assert.equal(shown(), "I could not 🙂 tell…later");
  piece("again", 0);
  assert.equal(shown(), "again");
  model.tell({ type: "drafts", ids: [] });
  assert.equal(el.querySelector(".ab-drafts > *"), null);
});

test("what comes before the snapshot is shown after it", () => {
  const model = new ChatModel();
  const el = document.createElement("div");
  chat.render({ model, el });
  model.tell({ type: "entry", entry: entry(90, "came early") });
  model.tell({ ...read("chat"), id: model.last("snapshot").id });
  assert.match(el.querySelector(".ab-entries").textContent, /came early$/);
});

test("what every view was told before a view opens is shown in it, with no question asked", () => {
  const model = new ChatModel();
  const forget = chat.initialize({ model });
  const { id: _, ...told } = read("chat");
  model.tell({ ...told, chat: { ...told.chat, entries: [entry(1, "old")] } });
  model.tell({ ...told, chat: { ...told.chat, entries: [entry(80, "one")] } });
  model.tell({ type: "entry", entry: entry(90, "two", { after: "80" }) });
  model.tell({ type: "error", id: "of another view", message: "no" });
  const el = document.createElement("div");
  chat.render({ model, el });
  assert.deepEqual(
    [...el.querySelectorAll(".ab-text")].map((one) => one.textContent),
    ["one", "two"],
  );
  assert.equal(model.last("snapshot"), undefined);
  forget();
  chat.render({ model, el });
  assert.ok(model.last("snapshot"));
});

test("of what was told too long ago nothing is kept: a view asks", () => {
  const model = new ChatModel();
  chat.initialize({ model });
  const { id: _, ...told } = read("chat");
  model.tell(told);
  for (let seq = 100; seq < 2200; seq += 1) model.tell({ type: "entry", entry: entry(seq, "x") });
  assert.equal(model.heard.size, 1, "only the listener for pings remains");
  chat.render({ model, el: document.createElement("div") });
  assert.equal(model.last("snapshot").type, "snapshot");
});

test("a script greets the kernel when it has loaded, and again at each ping", () => {
  const model = new ChatModel();
  chat.initialize({ model });
  model.tell({ type: "ping", part: "shell" });
  assert.deepEqual(model.sent, [{ type: "here" }, { type: "here" }]);
});

test("enter steers while the run works, and the text stays until it is stored", () => {
  const { model, el } = open();
  const field = write(el, "be brief");
  press(field, "Enter");
  const said = model.last("say");
  assert.deepEqual([said.mode, said.text], ["steer", "be brief"]);
  assert.equal(field.value, "be brief");
  model.tell({ type: "heard", id: said.id });
  model.tell({ type: "done", id: said.id });
  assert.equal(field.value, "");
});

test("a text that was refused stays, with why, and is the same message when it is sent again", () => {
  const { model, el } = open();
  const field = write(el, "be brief");
  press(field, "Enter");
  const first = model.last("say");
  model.tell({ type: "error", id: first.id, message: "UsageError: no room" });
  assert.equal(el.querySelector(".ab-box .ab-wrong").textContent, "✗ UsageError: no room");
  press(field, "Enter");
  assert.equal(model.last("say").request, first.request);
  assert.notEqual(model.last("say").id, first.id);
  model.tell({ type: "done", id: model.last("say").id });
  write(el, "something else");
  button(el, "Follow up").click();
  assert.notEqual(model.last("say").request, first.request);
  assert.equal(model.last("say").mode, "follow_up");
});

test("pressed twice, a message is sent once", () => {
  const { model, el } = open();
  const field = write(el, "once");
  press(field, "Enter");
  press(field, "Enter");
  assert.equal(model.sent.filter(({ type }) => type === "say").length, 1);
});

test("shift enter and a word that is being composed send nothing", () => {
  const { model, el } = open();
  const field = write(el, "one");
  assert.equal(press(field, "Enter", { shiftKey: true }).defaultPrevented, false);
  press(field, "Enter", { isComposing: true });
  press(field, "Enter", { keyCode: 229 }); // Safari
  assert.equal(model.last("say"), undefined);
});

test("a question has a field of its own, and no box beside it", () => {
  const form = { confirm: "Answer", field: "Your answer", is_open: true };
  const buttons = [offer("Answer", "answer", { form, is_default: true })];
  const asks = [{ kind: "question", subject: "q", title: "Which one?", buttons }];
  const { model, el } = open({ asks, box: { mode: "steer", hint: "Tell it", only_if_typed: true } });
  assert.equal(el.querySelector(".ab-box").hidden, true);
  press(Object.assign(el.querySelector(".ab-ask input"), { value: "the second" }), "Enter");
  assert.deepEqual((({ type, subject, text }) => [type, subject, text])(model.last("answer")), [
    "answer",
    "q",
    "the second",
  ]);
  assert.equal(button(el, "Answer").className, "ab-primary");
});

test("an unknown outcome is settled in two steps: what happened, then the record of it", () => {
  const { model, el } = open({ asks: [{ ...halt, since: "noon" }] });
  button(el, "It happened…").click();
  assert.equal(model.last("resolve"), undefined);
  const field = el.querySelector(".ab-ask input");
  assert.equal(document.activeElement, field);
  field.value = "receipt 7";
  press(field, "Enter");
  const said = model.last("resolve");
  assert.deepEqual([said.subject, said.outcome, said.text], [halt.subject, "happened", "receipt 7"]);
  model.tell({ type: "error", id: said.id, message: "OperationRejected: it failed" });
  assert.match(el.querySelector(".ab-ask .ab-wrong").textContent, /OperationRejected/);
  button(el, "Back").click();
  button(el, "It did not happen: run it…").click();
  assert.deepEqual([document.activeElement.textContent, el.querySelector(".ab-ask .ab-primary")], ["Back", null]);
  button(el, "Run it").click();
  assert.equal(model.last("resolve").outcome, "did_not_happen");
  assert.equal(model.last("resolve").since, "noon");
});

test("a fork's held call is shown as text", () => {
  const { el } = open({
    asks: [
      {
        ...halt,
        kind: "approval",
        held: [
          [HOSTILE, "ins"],
          ["x", "img"],
        ],
      },
    ],
  });
  assert.deepEqual([el.querySelector(".ab-held ins").textContent, el.querySelector("img")], [HOSTILE, null]);
});

test("an approval's form sends only the changed arguments, as they were typed", () => {
  const field = (name, text, more) => ({ name, label: name, text, choices: [], ...more });
  const fields = [
    field("to", "ada"),
    field("body", "a\r\nb"),
    field("urgent", "false", { is_json: true, choices: ["true", "false"] }),
  ];
  const form = { confirm: "Approve with these arguments", arguments: fields };
  const buttons = [offer("Edit arguments…", "edit_arguments", { form })];
  const { model, el } = open({ asks: [{ ...halt, kind: "approval", buttons }] });
  button(el, "Edit arguments…").click();
  el.querySelector(".ab-ask textarea").value = "12";
  el.querySelector(".ab-ask select").value = "true";
  button(el, "Approve with these arguments").click();
  assert.deepEqual(model.last("edit_arguments").changes, { to: "12", urgent: "true" });
});

test("a hint follows the buttons, and its option can be copied", () => {
  const { el } = open({ asks: [{ ...halt, hint: '<div class="ab-hint">Add <code>--pretend a=1</code></div>' }] });
  assert.equal(el.querySelector(".ab-answers + .ab-hint code + .ab-copy").ariaLabel, "Copy the option");
});

const approval = (subject, title = `May pay(to="${subject}") run?`) => ({
  ...halt,
  kind: "approval",
  subject,
  title,
  buttons: [offer("Approve", "approve")],
});
const click = (node, detail = 1) => node.dispatchEvent(new dom.window.MouseEvent("click", { bubbles: true, detail }));

// Replaces the page's timers, so that a test says when they are over.
function timers() {
  const due = new Map();
  let last = 0;
  dom.window.setTimeout = (callback) => (due.set((last += 1), callback), last);
  dom.window.clearTimeout = (id) => due.delete(id);
  return () => [...due].forEach(([id, callback]) => due.delete(id) && callback());
}

test("an approval shows the server's rows and marks, without a class that would let MathJax in", () => {
  const html = `<b>May send run?</b><details class="ab-long mathjax_process">to=<mark>x</mark>${HOSTILE}</details>`;
  const { el } = open({ asks: [{ ...approval("a"), html }] });
  assert.equal(el.querySelector(".ab-ask").ariaLabel, "May send run?");
  assert.equal(el.querySelector(".ab-long").outerHTML, '<details class="ab-long">to=<mark>x</mark><img></details>');
});

test("a card that has just appeared takes no click, and none takes a double click", () => {
  const wait = timers();
  const { model, el } = open({ asks: [approval("a")] });
  click(button(el, "Approve"));
  wait();
  click(button(el, "Approve"), 2);
  assert.equal(model.last("approve"), undefined);
  click(button(el, "Approve"));
  assert.equal(model.last("approve").subject, "a");
});

test("a card that moves up takes no click, and one that stays does", async () => {
  const wait = timers();
  const [above, first, below] = ["above", "first", "below"].map((name) => approval(name));
  const { model, el } = open({ asks: [above, first, below] });
  const cards = () => [...el.querySelectorAll(".ab-answers")];
  for (const each of cards()) each.getBoundingClientRect = () => ({ top: 100 * cards().indexOf(each) });
  await pause(0);
  wait();
  model.tell({ type: "asks", asks: [above, below] });
  await pause(0);
  for (const each of cards()) click(each.firstChild);
  assert.deepEqual(
    model.sent.filter(({ type }) => type === "approve").map(({ subject }) => subject),
    ["above"],
  );
  wait();
  click(cards()[1].firstChild);
  assert.equal(model.last("approve").subject, "below");
});

test("a button that comes under a resting pointer takes no click", () => {
  const wait = timers();
  const { model, el } = open({ asks: [approval("a")] });
  const point = (node, type) =>
    node.dispatchEvent(new dom.window.MouseEvent(type, { bubbles: true, clientX: 5, clientY: 9 }));
  wait();
  point(document.body, "pointermove");
  point(button(el, "Approve"), "pointerover");
  click(button(el, "Approve"));
  assert.equal(model.last("approve"), undefined);
});

test("a second click or a repeated key does not confirm the form that the first has opened", () => {
  const wait = timers();
  const { model, el } = open({ asks: [halt] });
  wait();
  click(button(el, "It did not happen: run it…"));
  click(button(el, "Run it"));
  assert.equal(press(button(el, "Run it"), "Enter", { repeat: true }).defaultPrevented, true);
  button(el, "Back").click();
  press(button(el, "It happened…"), "Tab");
  assert.equal(press(button(el, "It happened…"), "Enter").defaultPrevented, false);
  button(el, "It happened…").click();
  press(document.activeElement, "Enter");
  assert.equal(model.last("resolve"), undefined);
  press(document.activeElement, "7");
  press(document.activeElement, "Enter");
  assert.equal(model.last("resolve").outcome, "happened");
});

const type = (field, text) => {
  field.value = text;
  field.dispatchEvent(new dom.window.Event("input", { bubbles: true }));
  return field;
};
const cents = { name: "cents", label: "cents", text: "6000", is_json: true, choices: [] };
const editable = (subject, fields = [cents]) => ({
  ...approval(subject),
  buttons: [
    offer("Approve", "approve"),
    offer("Edit…", "edit_arguments", { form: { confirm: "Approve these", arguments: fields }, is_further: true }),
  ],
});
const editCents = (el, text) => {
  button(el, "Edit…").click();
  return type(el.querySelector(".ab-ask .ab-field"), text);
};

test("a field keeps its text, focus and caret while requests change, move and disappear", () => {
  const mine = editable("a");
  const { model, el } = open({ asks: [mine, approval("b")] });
  editCents(el, "100").setSelectionRange(1, 2);
  const reworded = { ...mine, title: "Another reason", detail: "Until noon." };
  const otherForm = editable("a", [{ ...cents, name: "fee", label: "fee" }, cents]);
  for (const asks of [[approval("c"), approval("b"), mine], [], [mine], [reworded], [otherForm]]) {
    model.tell({ type: "asks", asks });
    const { value, selectionStart, selectionEnd } = document.activeElement;
    assert.deepEqual([value, selectionStart, selectionEnd], ["100", 1, 2]);
  }
  button(el, "Approve these").click();
  assert.deepEqual(model.last("edit_arguments").changes, { cents: "100" });
});

test("a request that has gone stays only with typed text, until that is discarded", () => {
  const wait = timers();
  const { model, el } = open({ asks: [halt, editable("a")] });
  button(el, "It failed…").click();
  type(el.querySelector(".ab-ask input"), "no credit");
  button(el, "Edit…").click();
  model.tell({ type: "asks", asks: [] });
  wait();
  assert.equal(el.querySelectorAll(".ab-ask").length, 1);
  assert.equal(el.querySelector(".ab-ask input").value, "no credit");
  button(el, "Discard").click();
  assert.equal(el.querySelector(".ab-ask"), null);
});

test("Approve in another view shows a pending edit, and approves the original only after Back", () => {
  const first = open({ asks: [editable("a")] });
  const { model, el } = open({ asks: [editable("a")] });
  editCents(first.el, "1");
  button(el, "Approve").click();
  assert.deepEqual([model.last("approve"), document.activeElement.value], [undefined, "1"]);
  press(document.activeElement, "Escape", { isComposing: true });
  assert.equal(document.activeElement.value, "1");
  press(document.activeElement, "Escape");
  assert.deepEqual([document.activeElement.textContent, document.activeElement.hidden], ["Edit…", false]);
  button(el, "Approve").click();
  assert.equal(model.last("approve").subject, "a");
});

test("an edit that is refused, at once or later by the run, is still in its form", () => {
  const { model, el } = open({ asks: [editable("a")] });
  editCents(el, "12,50");
  button(el, "Approve these").click();
  model.tell({ type: "asks", asks: [] });
  model.tell({ type: "error", id: model.last("edit_arguments").id, message: "Try again." });
  assert.equal(el.querySelector(".ab-ask .ab-field").value, "12,50");
  button(el, "Approve these").click();
  model.tell({ type: "done", id: model.last("edit_arguments").id });
  assert.equal(el.querySelector(".ab-ask"), null);
  model.tell({ type: "asks", asks: [{ ...editable("a"), detail: "Write 12.50." }] });
  assert.deepEqual([el.querySelector(".ab-ask .ab-field").value, button(el, "Approve")], ["12,50", undefined]);
});

test("the form of a fork keeps its text and the focus when its entry is drawn again", async () => {
  const said = (text) => entry(1, text, { kind: "person", position: "1" });
  for (const drawn of [said, (text) => row(2, text)]) {
    const { model, el } = open({ entries: [drawn("before")] });
    if (drawn !== said) {
      el.querySelector(".ab-opens").open = true;
      await toggled(el);
    }
    el.querySelector(".ab-fork").click();
    model.tell({ type: "done", id: model.last("edit").id, field: cents });
    type(document.activeElement, "1");
    model.tell({ type: "entry", entry: drawn("after") });
    assert.equal(document.activeElement.value, "1");
    await pause(5);
    assert.equal(document.activeElement.value, "1");
  }
});

test("the form of a fork keeps its text while another tab is shown", async () => {
  const { model, el } = open({ entries: [row(2, "ran")] });
  el.querySelector(".ab-opens").open = true;
  await toggled(el);
  const tabs = ["result", "request"].map((name) => [name, name, ""]);
  model.tell({ type: "panel", id: model.last("panel").id, tabs });
  const fieldAfter = (clicked) => {
    clicked.click();
    model.tell({ type: "done", id: model.last("edit").id, field: cents });
    return el.querySelector(".ab-forking .ab-field");
  };
  type(fieldAfter(el.querySelector(".ab-fork")), "1");
  assert.equal(fieldAfter(button(el, "request")).value, "6000");
  assert.equal(fieldAfter(button(el, "result")).value, "1");
});

test("the box loses only the text that was stored, even if the reply is lost", () => {
  const { model, el, close } = open();
  press(write(el, "first"), "Enter");
  const field = write(el, "firstsecond");
  model.tell({ type: "done", id: model.last("say").id });
  assert.equal(field.value, "second");
  press(field, "Enter");
  close();
  const queue = [{ id: model.last("say").request, mode: "steer", text: "second", state: "done" }];
  assert.equal(open({ queue }).el.querySelector("textarea").value, "");
});

test("a message that nobody has read can be withdrawn", () => {
  const queue = [
    {
      id: "a",
      mode: "steer",
      text: "be brief",
      state: "done",
      sign: "✓",
      delivery: "read by the model of turn 2, position 0",
    },
    {
      id: "b",
      mode: "follow_up",
      text: "and email me",
      state: "queued",
      sign: "⋯",
      delivery: "waiting",
      open: true,
      unread: true,
    },
  ];
  const { model, el } = open({ queue });
  const cards = [...el.querySelectorAll(".ab-said")];
  assert.deepEqual(
    cards.map((one) => one.textContent),
    ["you:and email mefollow-up, waiting Withdraw"],
  );
  cards[0].querySelector("button").click();
  assert.equal(model.last("withdraw").request, "b");
  model.tell({ type: "error", id: model.last("withdraw").id, message: "UsageError: too late" });
  assert.match(el.querySelector(".ab-said .ab-wrong").textContent, /too late/);
});

test("a later card of a try names the messages that were left out, even if it has no other notice", () => {
  const { model, el } = open();
  const frame = {
    ...read("chat").chat.frame,
    tries: { number: 2, count: 2, compare: "Compare with try 1", is_start: false },
  };
  model.tell({ type: "frame", frame });
  assert.equal(el.querySelector(".ab-news").hidden, true);
  model.tell({ type: "frame", frame: { ...frame, left_out: HOSTILE } });
  assert.equal(el.querySelector(".ab-news:not([hidden]) .ab-left-out")?.textContent, HOSTILE);
});

test("a run that has ended takes no more, and says so", () => {
  const { model, el } = open({ box: { hint: "This run has ended." } });
  assert.equal(el.querySelector(".ab-say").hidden, true);
  assert.equal(el.querySelector(".ab-box .ab-delivery").textContent, "This run has ended.");
  press(write(el, "x"), "Enter");
  assert.equal(model.last("say"), undefined);
});

test("a kernel that does not hear within half a second is said to be busy with a cell", async () => {
  const { model, el } = open();
  model.widget_manager.kernel = { status: "busy" };
  const busy = el.querySelector(".ab-busy");
  press(write(el, "be brief"), "Enter");
  await pause(100);
  assert.equal(busy.hidden, true);
  await pause(500);
  assert.equal(busy.hidden, false);
  assert.match(busy.textContent, /The kernel is busy with a cell/);
  model.tell({ type: "heard", id: model.last("say").id });
  assert.equal(busy.hidden, true);
});

test("a view that opens behind a running cell says so", async () => {
  const model = new ChatModel();
  const el = document.createElement("div");
  chat.render({ model, el });
  await pause(600);
  assert.equal(el.querySelector(".ab-busy").hidden, false);
});

test("no key typed here reaches the notebook", () => {
  const { el } = open({ asks: [halt] });
  const reached = [];
  document.body.addEventListener("keydown", (event) => reached.push(event.key));
  for (const target of [
    el.querySelector("textarea"),
    el.querySelector(".ab-ask button"),
    el.querySelector(".ab-log"),
  ]) {
    for (const key of ["a", "b", "m", "d", "d", "x", "0", "Enter", "Escape"]) press(target, key);
    press(target, "Enter", { ctrlKey: true });
  }
  assert.deepEqual(reached, []);
});

test("earlier messages are fetched when the reader asks", () => {
  const model = new ChatModel();
  const el = document.createElement("div");
  chat.render({ model, el });
  const snapshot = read("chat");
  snapshot.chat.entries = [entry(8, "eight", { after: "5" })];
  model.tell({ ...snapshot, hidden: 250, id: model.last("snapshot").id });
  const more = el.querySelector(".ab-earlier");
  assert.equal(more.textContent, "Show 250 earlier messages");
  model.tell({ type: "entry", entry: entry(5, "five", { after: "3" }) });
  assert.deepEqual(texts(el), ["eight"]);
  more.click();
  assert.equal(model.last("earlier").before, "8");
  model.tell({
    type: "earlier",
    id: model.last("earlier").id,
    entries: inOrder(entry(3, "three"), entry(5, "five")),
    hidden: 0,
  });
  assert.deepEqual(
    [...el.querySelectorAll(".ab-text")].map((one) => one.textContent),
    ["three", "five", "eight"],
  );
  assert.equal(more.hidden, true);
});

test("two views of one widget do not take each other's answers", () => {
  const { model, el } = open();
  const other = open({}, model).el;
  press(write(el, "mine"), "Enter");
  model.tell({ type: "error", id: model.last("say").id, message: "no" });
  assert.equal(el.querySelector(".ab-box .ab-wrong").hidden, false);
  assert.equal(other.querySelector(".ab-box .ab-wrong").hidden, true);
});

test("every control has a name", () => {
  const queue = [
    { id: "b", mode: "steer", text: "x", state: "queued", sign: "⋯", delivery: "waiting", open: true, unread: true },
  ];
  const { el } = open({ asks: [halt], queue });
  for (const control of el.querySelectorAll("button, textarea, input")) {
    assert.ok(control.getAttribute("aria-label") || control.textContent, control.outerHTML);
  }
});

test("a view that is closed listens no more and leaves nothing", async () => {
  const { model, el, close } = open();
  press(write(el, "x"), "Enter");
  close();
  assert.equal(model.heard.size, 0);
  assert.equal(el.childElementCount, 0);
  await pause(600);
});

test("what was sent to a kernel that is gone is in the next card of the run, as the same message", () => {
  const { model, el, close } = open();
  press(write(el, "be brief"), "Enter");
  model.others.get("comm_live_update")();
  assert.equal(
    el.querySelector(".ab-box .ab-wrong").textContent,
    "✗ The kernel was restarted. Run this cell again, then retry.",
  );
  close();
  const next = open();
  press(next.el.querySelector("textarea"), "Enter");
  assert.deepEqual({ ...next.model.last("say"), id: 0 }, { ...model.last("say"), id: 0 });
});

test("where no front end tells, a kernel's silence is said while its run is at work", (t) => {
  t.mock.timers.enable({ apis: ["setTimeout"] });
  const { model, el } = open();
  t.mock.timers.tick(10_000);
  assert.match(el.querySelector(".ab-busy").textContent, /The kernel is not responding/);
  model.tell({ type: "alive" });
  assert.equal(el.querySelector(".ab-busy").hidden, true);
});

test("a run whose holder was not responding is not shown as running after the kernel is lost", () => {
  const { model, el, close } = open({
    frame: { title: "payer", state: "running · kernel 7 is not responding", tone: "you", is_running: true },
  });
  model.others.get("comm_live_update")();
  const shown = el.querySelector(".ab-state").textContent;
  close();
  assert.equal(shown, "○ was running");
});
