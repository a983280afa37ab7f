import assert from "node:assert/strict";
import { test } from "node:test";
import { Footer } from "../footer.js";
import { GraphTab } from "../graph.js";
import { Slider } from "../slider.js";
import { TimelineTab } from "../timeline.js";
import { newPage, press } from "./page.js";

function table(fields = {}, text = "now") {
  const html = `<table><tr><th><button data-position="a%20b">a b</button></th><td>${text}</td></tr></table>`;
  return { type: "table", html, records: 9, caption: "", page: 0, pages: ["from a b"], ...fields };
}

function mount() {
  newPage();
  const sent = [];
  const opened = [];
  const host = {
    slider: new Slider(),
    footer: new Footer({}),
    send: (message) => sent.push(message),
    openCall: (position) => opened.push(position),
  };
  const tab = new TimelineTab(host, document.body);
  tab.show();
  const reply = (fields) => {
    const { id, record } = sent.at(-1);
    tab.receive(table({ id, record, ...fields }, record));
  };
  const slide = (record) => {
    tab.slider.input.value = record;
    tab.slider.input.dispatchEvent(new window.Event("input"));
  };
  reply();
  return { tab, sent, opened, reply, slide };
}

const shown = () => document.querySelector("td").textContent;

test("while a request is in flight, only the latest position of the slider is kept", () => {
  const { sent, reply, slide } = mount();
  [8, 7, 6, 5].forEach(slide);
  reply();
  reply();
  assert.deepEqual(
    sent.slice(1).map(({ record }) => record),
    [8, 5],
  );
  assert.equal(shown(), "5");
});

test("a growing run lengthens the slider, and leaves the past on screen", () => {
  const { tab, reply, slide } = mount();
  slide(4);
  reply();
  tab.receive(table({ records: 20 }));
  tab.receive(table({ id: "another view" }));
  assert.deepEqual([shown(), tab.slider.input.value, tab.slider.input.max], ["4", "4", "21"]);
});

test("an update keeps the focus, and a row opens its call", () => {
  const { tab, opened } = mount();
  press(tab.table, "ArrowDown");
  tab.receive(table({}, "later"));
  document.activeElement.click();
  assert.deepEqual([shown(), opened], ["later", ["a b"]]);
});

test("playing skips a record that changes nothing, lingers at a fence, and ends in the present", () => {
  const { tab, sent, reply } = mount();
  const timers = [];
  window.setTimeout = (fire, interval) => timers.push({ fire, interval });
  const answer = () => {
    const { record } = sent.at(-1);
    const isUnchanged = record === 2 || record === 3;
    reply({ html: table({}, isUnchanged ? 1 : record).html, is_fence: record === 5 });
  };
  tab.slider.player.click();
  answer();
  for (const { fire } of timers) {
    fire();
    answer();
  }
  assert.deepEqual(
    timers.map(({ interval }) => interval),
    [600, 0, 0, 600, 2400, 600, 600, 600, 600],
  );
  assert.equal(sent.at(-1).record, undefined);
  assert.equal(tab.slider.player.getAttribute("aria-label"), "Play");
});

test("the graph takes the slider over where it stands, and tells the server when it is hidden", () => {
  const { tab, sent, reply, slide } = mount();
  slide(4);
  reply();
  const graph = new GraphTab(tab.host, document.body);
  const answer = () => {
    const { id, record } = sent.at(-1);
    const forms = [{ name: "Folded", problem: "Install Graphviz.", text: `at ${record}` }];
    graph.receive({ type: "graph", id, record, records: 9, caption: "", forms });
  };
  graph.show();
  answer();
  [5, 6].forEach(slide);
  answer();
  answer();
  assert.equal(graph.drawing.textContent, "Install Graphviz.at 6");
  tab.host.footer.offer(); // as the card does at every click on a tab, even on the selected one
  graph.show();
  assert.ok(tab.host.footer.root.contains(tab.slider.root));
  graph.hide();
  tab.show();
  assert.deepEqual(
    sent.slice(2).map(({ type, record }) => `${type} ${record ?? ""}`.trim()),
    ["snapshot", "graph 4", "graph 6", "graph 6", "hide", "table 6"],
  );
});

test("an earlier page is refreshed instead of being replaced by the newest", () => {
  const { tab, sent, reply } = mount();
  const pages = ["first", "second"];
  tab.receive(table({ pages, page: 1 }));
  tab.pages.selectedIndex = 0;
  tab.pages.dispatchEvent(new window.Event("change"));
  reply({ pages });
  tab.receive(table({ pages, page: 1 }, "newest"));
  assert.deepEqual([shown(), sent.length, sent.at(-1).page], ["now", 3, 0]);
});
