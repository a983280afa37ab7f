// The crash laboratory: the card with one more bar. `agentbook/notebook/laboratory_widget.py` sends its messages.

import { Card } from "./card.js";
import { counting, make } from "./dom.js";
import { keep, keepPart, keptFor, rendering } from "./shell.js";

const BAR = "laboratory";
const LABORATORY_BUTTONS = {
  crash: ["Run and crash", "ab-primary"],
  run: ["Run"],
  kill: ["Kill the process", "ab-kill"],
  continue: ["Continue"],
  freeze: ["Freeze it"],
  take_over: ["Take over in another process", "ab-primary"],
  wake: ["Wake the frozen process"],
};
const SIGNALS = [
  ["crash", "killed (SIGKILL)"],
  ["stall", "frozen (SIGSTOP)"],
];
const PREDICTIONS = [
  ["", "nothing"],
  ["0", "no refund"],
  ["1", "one refund"],
  ["2", "two refunds"],
];

class LaboratoryBar {
  /** @param {ab.Host} host @param {HTMLElement} element */
  constructor(host, element) {
    this.host = host;
    this.element = element;
    element.classList.add("ab-privileged");
    this.wasWorking = true;
    this.pressed = new Date().toISOString();
    element.append(make("div", { class: "ab-bar" }, "Loading the crash laboratory…"));
    host.send({ type: "snapshot" });
  }

  close() {}

  /** @param {ab.LaboratoryMessage} message */
  receive(message) {
    if (message.type === "snapshot" && !this.choices) this.build(message);
    if (!this.choices || message.type === "snapshot") return;
    if (message.type === "progress") return void this.status.replaceChildren(message.status, counting(this.pressed));
    this.sending = false;
    if (message.type === "state") this.state = message;
    this.show();
    if (message.type === "error") this.status.textContent = `✗ ${message.message}`;
  }

  /** @param {ab.LaboratoryForm} choices */
  build(choices) {
    this.choices = choices;
    this.text = make("input", { class: "ab-field", type: "text", "aria-label": "First message" });
    this.buttons = Object.entries(LABORATORY_BUTTONS).map(([name, [label, style]]) => {
      // After the first click of a double click, another button may be under the pointer.
      const onclick = (event) => event.detail > 1 || this.press(name);
      return make("button", { type: "button", name, class: style, hidden: true, onclick }, label);
    });
    this.effects = make("span", { class: "ab-effects", role: "status", title: "Counted outside the journal" });
    this.status = make("div", { class: "ab-told", role: "status" });
    if (!choices.agents) return this.buildWithoutForm();
    this.plan = make("div", { class: "ab-told ab-dim" });
    const label = make("span", { class: "ab-dim" }, "In the crash laboratory:");
    const bar = make("div", { class: "ab-bar" }, label, this.text, ...this.buttons, this.effects);
    bar.append(this.status, this.plan);
    return this.element.replaceChildren(bar, this.makeSettings(choices));
  }

  // The cell has chosen the experiment. Above the chat, the buttons stay in place and in sight while the chat grows.
  buildWithoutForm() {
    this.element.replaceChildren(
      make("div", { class: "ab-bar ab-controls" }, ...this.buttons, this.status, this.effects),
    );
    this.element.parentNode.prepend(this.element);
  }

  /** @param {ab.LaboratoryForm} choices */
  makeSettings({ agents, declarations }) {
    this.selects = {};
    const choice = (name, label, options) => {
      this.selects[name] = make("select", { class: "ab-field", "aria-label": label }, ...options.map(settingOption));
      return make("label", {}, `${label} `, this.selects[name]);
    };
    this.saga = make("input", { type: "checkbox" });
    const fault = make(
      "div",
      {},
      choice(
        "agent",
        "Agent",
        agents.map(({ name }) => [name]),
      ),
      make("label", {}, this.saga, " as a saga"),
      choice("failpoint", "Failpoint", []),
      choice("tool", "Tool", []),
      choice("how", "The process is", SIGNALS),
    );
    this.goal = make("b", { class: "ab-told" });
    const declaration = choice("declaration", "refund is declared", Object.entries(declarations));
    this.goals = make("div", {}, this.goal, declaration, choice("prediction", "I predict", PREDICTIONS));
    this.selects.agent.addEventListener("change", () => this.chooseAgent());
    this.saga.addEventListener("change", () => this.offerFailpoints(this.selects.failpoint.value));
    this.chooseAgent();
    fault.addEventListener("change", () => this.show());
    return make("details", { class: "ab-settings" }, make("summary", {}, "Failpoints and goals"), fault, this.goals);
  }

  chooseAgent() {
    const { agent, tool } = this.selects;
    this.agent = this.choices.agents.find(({ name }) => name === agent.value);
    const { name, tools, own, compensates } = this.agent;
    tool.replaceChildren(settingOption(["", "any"]), ...tools.map((each) => settingOption([each])));
    tool.value = tools.at(-1) ?? "";
    this.saga.checked = compensates;
    this.saga.parentElement.hidden = !compensates;
    this.offerFailpoints();
    this.text.placeholder = `Message ${name}…`;
    this.goals.hidden = own; // only the example has a bank
  }

  offerFailpoints(chosen = "") {
    const { failpoint } = this.selects;
    this.failpoints = { ...this.choices.failpoints, ...(this.saga.checked ? this.choices.rollback : {}) };
    failpoint.replaceChildren(...Object.keys(this.failpoints).map((name) => settingOption([name])));
    failpoint.value = chosen in this.failpoints ? chosen : "inside_tool";
  }

  settings() {
    const chosen = Object.fromEntries(Object.entries(this.selects).map(([name, select]) => [name, select.value]));
    if (!/tool|intent|result/.test(chosen.failpoint)) delete chosen.tool;
    return chosen;
  }

  show() {
    const { actions, status, counter, effects, goal } = this.state;
    const focused = this.buttons.find((button) => button === this.element.getRootNode().activeElement);
    const hasForm = Boolean(this.choices.agents);
    const isIdle = hasForm && actions.length === 0;
    const offered = isIdle ? ["crash", "run"] : actions;
    for (const button of this.buttons) button.hidden = !offered.includes(button.name);
    // Not the next button, so that a late key press cannot start another run.
    if (focused?.hidden) Object.assign(this.element, { tabIndex: -1 }).focus({ preventScroll: true });
    this.text.hidden = !isIdle || !this.agent.own;
    this.effects.replaceChildren(`${counter} `, make("b", {}, effects));
    this.status.textContent = status;
    const pausedFor = actions.includes("continue") ? actions[0] : "";
    const isWorking = actions.length > 0 && !pausedFor;
    if (!hasForm && !isWorking && this.wasWorking) this.revealCard();
    this.wasWorking = isWorking;
    this.element.dataset.pausedFor = pausedFor;
    if (!hasForm) return;
    this.goal.textContent = goal;
    this.plan.hidden = !isIdle;
    this.showPlan();
  }

  // In a small window, the card has grown past the bottom edge. A card that the user is not watching must not scroll.
  revealCard() {
    const { top, bottom } = this.element.getBoundingClientRect();
    const isWatched = top > 0 && bottom < window.innerHeight;
    if (isWatched) this.element.parentElement.scrollIntoView({ block: "nearest", behavior: "smooth" });
  }

  showPlan() {
    const { failpoint, tool, how } = this.settings();
    const [label, verb] = how === "stall" ? ["Run and freeze", "freezes"] : ["Run and crash", "kills"];
    this.buttons[0].textContent = label;
    this.selects.tool.parentNode.hidden = tool === undefined;
    const saga = this.saga.checked ? ", as a saga" : "";
    const who = this.agent.own
      ? `${this.agent.name} really executes its tools${saga}`
      : "An example clerk refunds an order";
    const where = tool ? ` in ${tool},` : "";
    const when = this.failpoints[failpoint].replace(", ", " and ");
    const plan = `“${label}” ${verb} its process${where} when ${when}`;
    this.plan.textContent = `${who}. ${plan}. With “Run”, you choose the moment.`;
  }

  press(name) {
    if (this.sending) return;
    this.sending = true;
    this.pressed = new Date().toISOString();
    this.status.textContent = "Waiting for the process…";
    const begin = () => ({ type: "begin", text: this.text.value, saga: this.saga.checked, ...this.settings() });
    if (name === "crash") this.host.send(begin());
    else if (name === "run") this.host.send({ ...begin(), failpoint: "" });
    else this.host.send({ type: name });
  }
}

const settingOption = ([value, label = value]) => make("option", { value }, label);

class Laboratory extends Card {
  /** @param {ab.Model<ab.CardMessage>} model @param {HTMLElement} el */
  constructor(model, el) {
    super(model, el);
    this.root.classList.add("ab-crashlab");
    this.addBar(BAR, LaboratoryBar);
    // The bar's own request waits behind a running cell.
    keptFor(model, BAR).forEach((message) => this.toPart(message));
  }
}

/** @param {{ model: ab.Model, missed?: ab.Message[] }} widget */
function keepCardAndBar({ model, missed }) {
  const buffers = [keep(model, missed), keepPart(model, BAR, missed)];
  return () => buffers.forEach((forget) => forget());
}

export default { initialize: keepCardAndBar, render: rendering(Laboratory) };
